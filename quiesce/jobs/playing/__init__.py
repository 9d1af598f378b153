"""Draws a job's tasks and returns their rollouts: steps, streams, evaluations and forks."""
