"""Starts, saves and stops a job, and carries it through checkpoints and weight updates."""
