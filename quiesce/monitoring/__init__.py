"""What an engine tells its operator: its status, its attempts and their timelines."""
