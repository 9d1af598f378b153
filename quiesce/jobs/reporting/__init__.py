"""The scores and figures of each step, and the log that records them."""
