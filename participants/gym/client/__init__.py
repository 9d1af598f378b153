"""The trainer's client for Gym servers: the coordinator, connections, fan-out."""
