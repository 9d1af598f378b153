"""The built-in participants. Each saves and restores one part of a job."""
