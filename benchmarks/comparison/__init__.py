"""The same work with and without quiesce. docs/reference/comparison.md describes the method."""
