"""The formats of the servers' parts of a snapshot, and the readers that check them."""
