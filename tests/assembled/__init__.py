"""A job that is assembled from the parts, with a process for each server, which tests kill.

It plays FrozenLake or stock NeMo Gym environments. Releases up to 0.4.0 shipped it as their demo,
so it also finishes the demos in tests/released.
"""
