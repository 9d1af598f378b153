"""Snapshot stores. They depend only on the engine's ports."""
