"""Carries the settings of the trainer's interpreter over to the workers that run the user's code.

A script makes them at its top or in its main function, and a worker need not run either.
"""

from __future__ import annotations

import contextlib
import contextvars
import csv
import decimal
import locale
import logging
import os
import socket
import subprocess
import sys
import warnings
from collections.abc import Iterator
from typing import Any

from attrs import Factory, frozen

from quiesce.jobs.workers.variables import warn_when_read
from quiesce.util.logs import logger

log = logger("quiesce.job")

HASH_SEED = "PYTHONHASHSEED"


def _flags() -> list[str]:
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return [flag for flag in flags if flag not in ("-E", "-I")]  # These ignore the hash seed.


def _warning_filters() -> list[Any]:
    # Any other category would make every server import the library that defines it.
    return [entry for entry in warnings.filters if entry[2].__module__ == "builtins"]


def _log_levels() -> dict[str, int]:
    loggers = {**logging.root.manager.loggerDict, "": logging.root}
    return {
        name: found.level
        for name, found in loggers.items()
        if isinstance(found, logging.Logger) and found.level
    }


def _log_outputs() -> list[tuple[str, int, logging.Formatter | None]]:
    """Return the target, level and format of each handler of the kinds that `basicConfig` makes."""
    outputs = []
    for handler in logging.root.handlers:
        formatter = handler.formatter if type(handler.formatter) is logging.Formatter else None
        if type(handler) is logging.FileHandler:
            outputs.append((handler.baseFilename, handler.level, formatter))
        elif type(handler) is logging.StreamHandler:
            target = "stdout" if handler.stream is sys.stdout else "stderr"
            outputs.append((target, handler.level, formatter))
    return outputs


def _make_default(context: decimal.Context) -> None:
    """Make each rollout and thread begin with a copy of this decimal context."""
    for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps"):
        setattr(decimal.DefaultContext, name, getattr(context, name))


@frozen(repr=False)
class InterpreterSettings:
    """The settings of the process that creates this object."""

    flags: list[str] = Factory(_flags)
    _hash_seed: str | None = Factory(lambda: os.environ.get(HASH_SEED))
    _variable_names: list[str] = Factory(lambda: list(os.environ))
    _recursion_limit: int = Factory(sys.getrecursionlimit)
    _int_digits: int = Factory(sys.get_int_max_str_digits)
    _csv_field_limit: int = Factory(csv.field_size_limit)
    _socket_timeout_s: float | None = Factory(socket.getdefaulttimeout)
    _decimals: decimal.Context = Factory(lambda: decimal.getcontext().copy())
    _locale: str = Factory(lambda: locale.setlocale(locale.LC_ALL))
    _filters: list[Any] = Factory(_warning_filters)
    _levels: dict[str, int] = Factory(_log_levels)
    _outputs: list[tuple[str, int, logging.Formatter | None]] = Factory(_log_outputs)

    def environment(self) -> dict[str, str]:
        """Return the variables for this host's workers, in which sets always have one order."""
        return {**os.environ, HASH_SEED: self._hash_seed or os.environ.get(HASH_SEED) or "0"}

    @contextlib.contextmanager
    def adopting(self) -> Iterator[None]:
        """Adopt the settings for good. The block imports the user's code, which may change them."""
        warn_when_read(self._variable_names)
        sys.setrecursionlimit(self._recursion_limit)
        sys.set_int_max_str_digits(self._int_digits)
        csv.field_size_limit(self._csv_field_limit)
        socket.setdefaulttimeout(self._socket_timeout_s)
        _make_default(self._decimals)
        try:
            locale.setlocale(locale.LC_ALL, self._locale)
        except locale.Error:
            log.warning("This node lacks the driver's locale %s. Install it.", self._locale)
        for users_logger, level in self._levels.items():
            logging.getLogger(users_logger).setLevel(level)
        initial_filters = list(warnings.filters)
        yield
        # The trainer may have turned warnings into errors only after its imports.
        added = [entry for entry in warnings.filters if entry not in initial_filters]
        filters = [entry for entry in added if entry not in self._filters] + self._filters
        warnings.resetwarnings()
        warnings.filters[:] = filters  # type: ignore[index]
        _make_default(contextvars.copy_context().run(decimal.getcontext))
        if not logging.root.handlers:
            self._add_log_handlers()

    def _add_log_handlers(self) -> None:
        for target, level, formatter in self._outputs:
            handler: logging.Handler
            if os.path.isabs(target) and os.access(target, os.W_OK):
                handler = logging.FileHandler(target)
            else:
                handler = logging.StreamHandler(sys.stdout if target == "stdout" else sys.stderr)
            handler.setLevel(level)
            handler.setFormatter(formatter)
            logging.root.addHandler(handler)
