"""The code behind each integration with another framework, which it imports."""
