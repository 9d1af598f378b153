"""The table of a rollout's entry in the ledger, which is the state that snapshots store."""

from __future__ import annotations

from quiesce.fsm.tables.table import STAY, StateTable, TableState

DISPATCH = "dispatch"  # Its run was sent to a server.
RETRY = "retry"  # That run ended without a result, so it needs another.
SEAL = "seal"  # Its training row is stored.
CLAIM = "claim"  # A training step has taken its group.
UNCLAIM = "unclaim"  # That step has returned the group.
TRAIN = "train"
DROP = "drop"
DISCARD = "discard"  # It starts over, because its row is lost or its whole group starts over.
REQUEUE = "requeue"  # It gets its next run. After a restore, that can happen in any open state.

# The last two states are not marked as terminal, which would make them ignore late events.
LEDGER = StateTable(
    "ledger",
    "reserved",
    (DISPATCH, RETRY, SEAL, CLAIM, UNCLAIM, TRAIN, DROP, DISCARD, REQUEUE),
    (
        TableState(
            "reserved", {DISPATCH: "dispatched", DROP: "dropped", DISCARD: STAY, REQUEUE: STAY}
        ),
        TableState(
            "dispatched",
            {
                SEAL: "sealed",
                DROP: "dropped",
                RETRY: "reserved",
                DISCARD: "reserved",
                REQUEUE: "reserved",
            },
        ),
        TableState(
            "sealed", {CLAIM: "claimed", DROP: "dropped", DISCARD: "reserved", REQUEUE: "reserved"}
        ),
        TableState("claimed", {TRAIN: "trained", UNCLAIM: "sealed", REQUEUE: "reserved"}),
        TableState("trained", {}),
        TableState("dropped", {}),
    ),
)
