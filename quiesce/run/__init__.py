"""`quiesce run`: plays every task of a file, and writes each result exactly once."""
