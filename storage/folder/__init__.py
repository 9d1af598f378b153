"""Snapshots as folders under one root."""
