"""Removes records from garbage collector tracking, as Python does for tuples of plain values.

Journals grow with every turn, and Python would visit each of their records in every collection.
"""

from __future__ import annotations

import ctypes
import gc

_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untrack(*records: object) -> None:
    """Stop the garbage collector from tracking these records. Safe to repeat.

    Pass only frozen records of plain values, which cannot be part of a cycle. Reference counting
    still frees them.
    """
    for record in filter(gc.is_tracked, records):  # others, such as None, may have no GC header
        _untrack(record)
