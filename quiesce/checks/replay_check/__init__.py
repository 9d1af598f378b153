"""Replays saved histories on the current loop, without a model or tools, and reports changes."""
