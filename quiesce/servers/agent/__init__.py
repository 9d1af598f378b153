"""Runs agent loops, records them and resumes them."""
