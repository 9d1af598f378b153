"""Simulates `Job` and `quiesce run`, and compares them with the same code run without quiesce."""
