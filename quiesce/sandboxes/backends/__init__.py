"""Sandboxes that run command-line agents, and save and restore their files."""
