"""What a job adds to its servers' processes: proxies, the user's variables and monitoring."""
