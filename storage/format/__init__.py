"""Manifests, names, lineage and retention rules, without I/O."""
