"""Saves and replays the rollouts and environments that a trainer runs in its own processes."""
