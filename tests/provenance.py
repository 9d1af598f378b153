"""For tests that compare the training rows of a disturbed job with those of an undisturbed one."""

from quiesce.participants.gym.protocol import wire

# These columns say what happened to a rollout, so a crash has to change them.
PROVENANCE = {"incarnation", "rolled_back", *(f"{kind}_at" for kind in wire.RESUMPTIONS)}


def without_provenance(row):
    return {column: value for column, value in row.items() if column not in PROVENANCE}
