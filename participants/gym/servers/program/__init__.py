"""Runs agents that are programs in sandboxes, records them and resumes them."""
