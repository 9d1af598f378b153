"""What rollouts asked and heard, outside of any server: to read, to keep and to fork."""
