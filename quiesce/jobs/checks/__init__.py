"""Finds mistakes in a job's set-up: its models, its data plane and its limit on open files."""
