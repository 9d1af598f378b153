"""Rollouts that work in sandboxes: the backends, and the servers of programs and terminals."""
