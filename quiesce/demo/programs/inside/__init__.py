"""Scripts that run in the sandboxes. They use the standard library only."""
