"""Code that runs inside Gym servers."""
