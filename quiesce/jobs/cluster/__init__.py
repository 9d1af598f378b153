"""Runs the servers of a job on the nodes of a Ray cluster, which need no shared folder."""
