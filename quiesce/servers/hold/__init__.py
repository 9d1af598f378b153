"""Pauses one server for a snapshot and writes its part."""
