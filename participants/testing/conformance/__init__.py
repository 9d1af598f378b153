"""The test suite that every participant must pass (`quiesce.testing.Conformance`).

A subclass of `Conformance` defines how to create, change and observe the participant (`plugin.py`).
`rules.py` has the rules, each with advice for fixing a violation. The tests are grouped as in
specs/: saving, hold (with fences and leases), restoring and folder.
"""

from quiesce.participants.testing.conformance.participant import (
    FenceRules,
    FolderRules,
    HandOverRules,
    HoldRules,
    LeaseRules,
    RestoreRules,
    SaveRules,
)


class Conformance(
    FolderRules, HandOverRules, RestoreRules, LeaseRules, FenceRules, HoldRules, SaveRules
):
    """A pytest suite that checks a `Participant`.

    Subclass it in a test file, and implement `make`, `work`, `observe` and `is_held`. To skip a
    rule that does not apply, set its attribute to the reason.

    Attributes:
        no_hold: Why nothing needs to be paused between `prepare` and `resume`.
        no_lease: Why it needs no lease, such as `IN_PROCESS`.
        no_fence: Why it needs no fencing, such as `IN_PROCESS`.
        no_hand_over: Why its restore is never finished by another process.
        no_staging: Why `restore` applies the saved state at once, for `rollback` to undo.
        fresh_only: Why it can be restored only into a new instance.
        virtual_time: Set it to True to use a simulated clock and keep snapshots in memory. The
            participant must use no threads, sockets or files that others write.
        folder: An empty folder for the current test. The snapshot root is inside it.
    """


__all__ = ["Conformance"]
