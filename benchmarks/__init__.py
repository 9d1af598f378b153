"""Benchmarks of how long a pause lasts and what it costs.

Results are compared with floors that are measured in the same run. A floor is the least time that
the hardware needs for the same bytes.
"""
