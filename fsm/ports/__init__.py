"""The engine's interfaces and shared types: participants, stores, outcomes, configuration."""
