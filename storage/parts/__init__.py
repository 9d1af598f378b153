"""Reads and writes one participant's files, with digests and shared segments."""
