"""Decides which servers a job needs, and starts them with the user's code."""
