"""Rollout histories outside the servers: reading, archiving and forking them."""
