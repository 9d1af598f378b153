"""Helpers that know nothing of rollouts or snapshots: logging, secrets, parsing and JSON."""
