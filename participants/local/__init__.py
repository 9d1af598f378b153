"""Rollouts that a trainer plays in its own processes, with their environments and no servers."""
