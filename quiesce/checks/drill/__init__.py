"""Interrupts a few rollouts on real servers, to show whether a crash changes their results."""
