"""Snapshots in memory, with fault injection."""
