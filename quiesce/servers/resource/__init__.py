"""The resource server, which wraps a tool or an environment and saves its sessions."""
