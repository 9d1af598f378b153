"""Test helpers for authors of participants, agents and environments."""
