"""Runs a `Job` inside verl. `quiesce.verl` is the public module."""
