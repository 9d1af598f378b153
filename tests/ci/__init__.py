"""What `.ci/run` runs. It needs only the standard library, because it builds the environments."""
