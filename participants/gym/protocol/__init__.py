"""Messages between the trainer and Gym servers, and functions on them."""
