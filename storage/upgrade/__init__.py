"""Converts what earlier releases have stored."""
