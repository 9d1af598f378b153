"""Storage for training and token-capture rows, with its participant and its barrier."""
