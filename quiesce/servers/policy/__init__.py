"""The policy server, which forwards model calls and captures their tokens."""
