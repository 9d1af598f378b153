"""Kills and restores a few rollouts on real servers, to show what a crash does to an agent."""
