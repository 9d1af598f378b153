"""Makes `tempfile` use the folder and the names of the calling run.

`gettempdir` stays as it is, because code uses it to find what all rollouts share.
"""

from __future__ import annotations

import os
import tempfile
from typing import Any

from quiesce.replay.context import CURRENT, environment_call
from quiesce.replay.patches.attribution import (
    acting_run,
    calling_frames,
    is_housekeeping,
    is_in_step,
)
from quiesce.replay.patches.replacing import replace
from quiesce.replay.temporary_files import place_for


def install() -> None:
    """Patch the functions with which `tempfile` chooses paths. Safe to repeat."""
    replace(
        (tempfile, "_sanitize_params", _sanitize_params),
        (tempfile, "_get_candidate_names", _get_candidate_names),
        (tempfile, "mktemp", _mktemp),
    )


def _folder_of_run() -> str | None:
    run = (CURRENT.get() or environment_call()) and acting_run()
    if run is None or is_housekeeping():
        return None
    folder: str | None = run.temporary_files.folder(tempfile.gettempdir())
    return folder


def _sanitize_params(real: Any) -> Any:
    """Make the run's folder the default place for temporary files."""

    def sanitize_params(prefix: Any, suffix: Any, given: Any) -> Any:
        prefix, suffix, parent, kind = real(prefix, suffix, given)
        folder = _folder_of_run() if given is None else None
        # The agent may have set `tempfile.tempdir` since the folder was created.
        if folder and os.path.dirname(folder) == place_for(os.fsdecode(parent).rstrip("/")):
            parent = os.fsencode(folder) if kind is bytes else folder
        return prefix, suffix, parent, kind

    return sanitize_params


def _get_candidate_names(real: Any) -> Any:
    """Give each thread and function of a run its own series of names.

    Threads race, and a function that fills a cache needs a name only in the first run of a process.
    """

    def get_candidate_names() -> Any:
        if _folder_of_run() is None:  # Only the lock on that folder makes the names exclusive.
            return real()
        run = acting_run()
        job = run.jobs.current()
        functions = (
            frame.f_code.co_name
            for module, frame in calling_frames()
            if module not in ("tempfile", __name__, calling_frames.__module__)
        )
        return run.temporary_files.names(f"{job.name if job else ''}:{next(functions, '')}")

    return get_candidate_names


def _mktemp(real: Any) -> Any:
    """Count a path from `mktemp`, which has no audit event, as the run's own."""

    def mktemp(*args: Any, **kwargs: Any) -> Any:
        path = real(*args, **kwargs)
        if (run := acting_run()) is not None and not is_in_step():
            run.temporary_files.add(path)
        return path

    return mktemp
