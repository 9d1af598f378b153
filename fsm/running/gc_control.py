"""Defers garbage collections while rollouts wait for a save or a restore.

A full collection scans every object in the process, which takes seconds with thousands of live
rollouts or a trainer's own objects. A snapshot allocates enough to trigger one.

A young collection scans everything that the young objects refer to, and while a server is held they
include lists of all its state. At the usual threshold of 700 objects, 10,000 rollouts would trigger
dozens in one pause, so the threshold is raised. `gc.freeze` would also work, but the collector
counts frozen objects as gone, and runs a full collection right afterwards.
"""

from __future__ import annotations

import gc
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

YOUNG = 50_000  # the young generation's threshold while a server is held, about 10 MB
_NEVER = 1 << 30  # collections of the middle generation before a full one

_deferring = weakref.WeakSet[object]()  # holders that defer full collections
_held = weakref.WeakSet[object]()  # holders that also defer young collections
_original_thresholds: list[int] = []  # the original thresholds


def defer_collections(holder: object, *, held: bool = False) -> None:
    """Defer full garbage collections until `resume_collections(holder)`. It is safe to repeat.

    Args:
        held: Also collect the young generations less often. Use it when little garbage is created,
            as while rollouts are paused.
    """
    _original_thresholds[:] = _original_thresholds or gc.get_threshold()
    _deferring.add(holder)
    if held:
        _held.add(holder)
    _set_thresholds()


def resume_collections(holder: object) -> None:
    """Undo `defer_collections(holder)`. It is safe to repeat."""
    _deferring.discard(holder)
    _held.discard(holder)
    if _original_thresholds:
        _set_thresholds()
    if not _deferring:
        _original_thresholds.clear()


def deferred_by_others(holder: object) -> bool:
    """Return whether any holder other than this one is deferring full collections."""
    return len(_deferring) > (holder in _deferring)


def _set_thresholds() -> None:
    """Set the collector's thresholds according to who is deferring collections now."""
    young, middle, full = _original_thresholds
    if _held and young:  # a threshold of 0 means that collections are disabled
        young = max(young, YOUNG)
    gc.set_threshold(young, middle, _NEVER if _deferring else full)


class _BlockHolder:
    """The holder for one `collections_deferred` block."""


@contextmanager
def collections_deferred(*, held: bool = False) -> Iterator[None]:
    """Defer garbage collections during the block, as `defer_collections` does."""
    holder = _BlockHolder()
    defer_collections(holder, held=held)
    try:
        yield
    finally:
        resume_collections(holder)


_bulk_lock = threading.Lock()
_frozen = threading.Event()  # `gc.get_freeze_count` would visit every frozen object


def freeze() -> None:
    """Exempt all present objects from collections for good, so that forks share their pages."""
    gc.freeze()
    _frozen.set()


@contextmanager
def bulk_allocation() -> Iterator[None]:
    """Disable the collector while the block creates many long-lived objects.

    Each collection would scan them all again. Afterwards all objects move to the oldest generation,
    so that the next young collection skips them too.
    """
    with _bulk_lock:  # otherwise the first block to end would re-enable the collector for all
        was_on = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            # Unfreezing would undo the application's own freeze.
            if not (_frozen.is_set() or gc.get_freeze_count()):
                gc.freeze()
                gc.unfreeze()
            if was_on:
                gc.enable()
