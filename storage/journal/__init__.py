"""The journal that every kind of rollout writes, and what reads it. It imports no server."""
