"""The trainer's client for Gym servers: the actor, connections, fan-out."""
