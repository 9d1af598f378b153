"""Executes a table: runs each step and turns its result into an event."""
