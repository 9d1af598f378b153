"""Scripts that run inside a sandbox. They need only Python 3.8 and its standard library."""
