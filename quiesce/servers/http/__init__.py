"""HTTP handling for all servers: authentication, limits, event streams."""
