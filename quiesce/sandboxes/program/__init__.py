"""The program server, which runs command-line agents in sandboxes and saves and resumes them."""
