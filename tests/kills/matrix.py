"""The places at which each process is killed, in the order in which it reaches them."""

from __future__ import annotations

BEFORE_PUBLISHED = (
    "disk.begun", "save.pause.early", "save.pause.late", "save.prepare.early", "save.prepare.late",
    "save.drain.early", "save.drain.late", "save.commit.early", "save.commit.late",
    "save.cut.early", "disk.file_written", "disk.sealed_file", "save.cut.late",
    "disk.manifest_written", "disk.sealed",
)  # fmt: skip
PUBLISHED = ("disk.renamed", "disk.parent_synced", "save.resume.late", "save.resume.early")
OTHERWISE = ("disk.claimed", "disk.pruned_to_trash", "train.begins", "train.durable")
OF_A_TRAINER = (*BEFORE_PUBLISHED, *PUBLISHED, *OTHERWISE)

OF_A_BUCKET = "disk.uploaded"  # tests/crashes/test_buckets.py
SWEEPING, GOING_BACK = "disk.claimed", "disk.going_back"
RESTORING = (
    "restore.fence.early", "restore.fence.late", "restore.restore.late", "restore.restore.early",
    "restore.reconcile.early", "restore.reconcile.late", "restore.resume.late",
    "restore.resume.early",
)  # fmt: skip


def _routes(*names: str) -> tuple[str, ...]:
    """Return two places for each route: when the request arrives, and just before the response."""
    return tuple(f"{name}.{when}" for name in names for when in ("asked", "answered"))


_IN_A_SAVE = (
    *_routes("precopy", "prepare", "drain", "commit", "resume"),
    *("disk.file_written", "disk.sealed_file"),
)
OF_A_SERVER = {
    "agent": _IN_A_SAVE + _routes("run", "acknowledge"),
    "policy": _IN_A_SAVE + _routes("completions", "retire"),
    "tools": _IN_A_SAVE + _routes("add", "retire"),
}
OF_A_SERVER_IN_A_RESTORE = _routes("capabilities", "fence", "drain", "restore", "renew", "resume")
