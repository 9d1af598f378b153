"""Helpers for comparing the training rows of an interrupted job with those of a clean run."""

from quiesce.participants.gym.protocol import wire

# These columns record what happened to a rollout, so a crash is expected to change them.
PROVENANCE = {"incarnation", "rolled_back", *(f"{kind}_at" for kind in wire.RESUMPTIONS)}
PROVENANCE |= {"attempts", "regenerated", "marks", "clock_lag_s"}


def without_provenance(row):
    ignored = {*PROVENANCE, "crc32"}  # The checksum of a result covers those columns too.
    return {column: value for column, value in row.items() if column not in ignored}
