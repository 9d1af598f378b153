"""Finds rollouts in snapshots and in kept files. It takes no lock and changes nothing."""
