"""Reads snapshots and archive files. It takes no lock and changes nothing."""
