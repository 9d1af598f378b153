"""The shared harness: a whole job in one process, with simulated processes and network."""
