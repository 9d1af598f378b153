"""Scripts that run inside a sandbox, on Python 3.8 or newer and its standard library alone."""
