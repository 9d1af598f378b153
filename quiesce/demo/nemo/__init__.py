"""The demo's environments and tasks for stock NeMo Gym servers.

Only `server` imports nemo_gym, because those servers may run on another Python than the trainer.
"""
