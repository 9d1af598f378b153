"""Finds session state that lives in variables, files or processes, outside its pickle (E10)."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from quiesce.participants.local import libraries
from quiesce.participants.local.code_usage import Variable, usage_of
from quiesce.participants.local.fingerprints import Fingerprint

MAX_OBJECTS = 200  # per variable; a large constant must not slow down every call
MAX_FILES = 64  # per session, for the same reason
_CLOCK_TICK_S = 0.02  # file times come from a coarser clock


class OutsideState:
    """Watches what a session's code reads outside of the session. Create it before the session."""

    def __init__(self) -> None:
        self._began = time.time() - _CLOCK_TICK_S
        self._classes: set[type] = set()
        self._digests: dict[Variable, str] = {}
        self._assigned: set[Variable] = set()
        self._reason = ""

    def watch_classes(self, classes: Iterable[type]) -> None:
        """Start watching the globals and other outside state that these classes' code uses."""
        for kind in set(classes) - self._classes:
            self._classes.add(kind)
            if not libraries.is_library(kind) and not libraries.is_stateless(kind):
                codec = ("__getstate__",) if hasattr(kind, "__setstate__") else ()
                self._watch(kind, None, codec)

    def watch_shared(self, instance: object, methods: tuple[str, ...]) -> None:
        """Watch an instance that rollouts share. Its own attributes are outside of each session."""
        for name in (
            self._watch(type(instance), methods, ()) & getattr(instance, "__dict__", {}).keys()
        ):
            self._watch_variable(Variable(name, id(instance), instance))

    def find_change(self, paths: Iterable[str]) -> str:
        """Describe outside state that the session depends on, or return "".

        Args:
            paths: The files and folders that the session's state names.
        """
        for variable, digest in self._digests.items():
            now = _fingerprint(variable)
            if now.handle:
                return f"it reads {variable.name!r}, which holds {now.handle}"
            if now.digest != digest:
                return f"it reads {variable.name!r}, which is outside of the session and changes"
        written = (path for path, at in _modification_times(paths) if at >= self._began)
        return self._reason or next((f"it names {path}, which changes" for path in written), "")

    def find_possible_change(self, paths: Iterable[str]) -> str:
        """Describe outside state that may have changed, for a state saved without watching it."""
        for variable in self._digests:
            if variable in self._assigned or not libraries.is_constant(variable.value()):
                return f"it reads {variable.name!r}, which is outside of the session"
        return self._reason or next((f"it names {path}" for path in paths), "")

    def _watch(
        self, kind: type, methods: tuple[str, ...] | None, codec: tuple[str, ...]
    ) -> set[str]:
        """Watch what these methods use, and return the instance attributes that they read.

        Whatever the `codec` methods read is exempt, because it ends up in the pickle.
        """
        try:
            usage, saved = usage_of(kind, methods), usage_of(kind, codec)
        except Exception as error:  # noqa: BLE001  user code may refer to any kind of object
            self._reason = f"the code of {kind.__qualname__} cannot be analysed ({error!r})"
            return set()
        if usage.external and not saved.external:
            self._reason = f"it uses {min(usage.external)}, so its state may be in another process"
        if usage.seeds:
            self._reason = f"it seeds a shared random generator with {min(usage.seeds)}"
        self._assigned |= usage.assigns
        for variable in usage.reads - saved.reads:
            self._watch_variable(variable)
        return usage.attributes

    def _watch_variable(self, variable: Variable) -> None:
        """Store a digest of the variable's value, so that a later change can be detected."""
        if variable not in self._digests and not _is_random_generator(variable.value()):
            found = _fingerprint(variable)
            self._digests[variable] = found.digest
            self.watch_classes(found.classes)


def _fingerprint(variable: Variable) -> Fingerprint:
    """Return a size-limited digest of the variable's current value."""
    return Fingerprint(variable.value(), max_objects=MAX_OBJECTS)


def _is_random_generator(value: Any) -> bool:
    """Return whether a value is a random generator, whose state need not be watched.

    Unless it is seeded, a shared generator's draws are as valid after a restore as before.
    """
    return isinstance(value, random.Random) or libraries.module_of(value).startswith("numpy.random")


def _modification_times(paths: Iterable[str]) -> Iterator[tuple[str, float]]:
    """Yield (path, mtime) for these paths and the files below them, up to `MAX_FILES`."""
    pending = list(islice(paths, MAX_FILES))
    for path in pending:
        with suppress(OSError, ValueError):
            yield path, Path(path).stat().st_mtime
            with os.scandir(path) as entries:
                pending += [entry.path for entry in islice(entries, MAX_FILES - len(pending))]
