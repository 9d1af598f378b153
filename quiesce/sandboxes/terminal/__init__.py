"""A sandbox as the tool of an agent loop: its client, its server, and Harbor's task format."""
