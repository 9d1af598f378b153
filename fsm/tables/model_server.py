"""The table of a model server, as a policy server sees it: whether it may be sent calls (U13)."""

from __future__ import annotations

from quiesce.fsm.tables.table import STAY, StateTable, TableState

# pushed: the trainer has loaded new weights. missed: that update has not reached this server.
# refused: it has refused a connection. reverted: it has reported an older version.
# reset: another trainer process has taken over, and has pushed nothing yet.
MODEL_SERVER = StateTable(
    "model_server",
    "as_started",
    ("pushed", "missed", "refused", "reverted", "reset"),
    (
        # Before the first push, a restart loses nothing.
        TableState(
            "as_started",
            {
                "pushed": "current",
                "missed": "outdated",
                "refused": STAY,
                "reverted": STAY,
                "reset": STAY,
            },
        ),
        TableState(
            "current",
            {
                "pushed": STAY,
                "missed": "outdated",
                "refused": "outdated",
                "reverted": "outdated",
                "reset": "as_started",
            },
        ),
        TableState(
            "outdated",
            {
                "pushed": "current",
                "missed": STAY,
                "refused": STAY,
                "reverted": STAY,
                "reset": "as_started",
            },
        ),
    ),
)
