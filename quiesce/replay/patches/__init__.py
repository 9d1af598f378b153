"""Intercepts a loop's clocks, HTTP clients, sockets and thread pools."""
