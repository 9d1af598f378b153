"""Forwards model calls and captures their tokens."""
