"""The model checker for the transition tables, and their diagrams."""
