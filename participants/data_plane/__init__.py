"""Training and token-capture rows: their port, packed tokens, participant and barrier."""
