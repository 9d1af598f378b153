"""Snapshots in an object store, with a local folder as the working copy."""
