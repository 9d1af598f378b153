"""Tests that costs grow at most linearly with size. They count work instead of timing it, where
possible."""
