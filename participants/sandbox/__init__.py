"""Sandboxes for agents that are programs, and how their files are saved and put back."""
