"""Finds the user's keys in the environment and in `.env`. It needs no extra."""

from __future__ import annotations

import contextlib
import functools
import io
import json
import os
from contextvars import Context
from pathlib import Path

from dotenv.main import resolve_variables
from dotenv.parser import parse_stream

from quiesce.util.logs import logger

log = logger("quiesce.job")

DEFAULT_KEY = "OPENAI_API_KEY"


@functools.cache
def warn_once(message: str) -> None:
    """Log a warning about the user's variables, once in each process."""
    # A log record reads the clock, and a replay in another process may not log here.
    Context().run(log.warning, message)


def dotenv_values() -> dict[str, str]:
    """Return the variables that the working folder's `.env` file sets, except empty ones."""
    path = Path(".env")
    with contextlib.suppress(OSError):
        data = path.read_bytes() if path.is_file() else b""
        # A comment in a legacy encoding must not hide the keys.
        text = io.StringIO(data.decode(json.detect_encoding(data), "replace"), newline=None)
        bindings = list(parse_stream(text))
        for line in (binding.original.line for binding in bindings if binding.error):
            warn_once(f"Ignoring a statement near line {line} of .env. Write it as NAME=VALUE.")
        pairs = ((binding.key, binding.value) for binding in bindings if binding.key)
        # As in `load_dotenv`, ${NAME} is the environment's value if the file has one too.
        values = resolve_variables(pairs, override=False)
        return {name: value for name, value in values.items() if value}
    return {}


def users_value(name: str) -> str:
    """Return a variable's value, or else the one in `.env`, or "". Nothing is exported."""
    return os.environ.get(name, "").strip() or dotenv_values().get(name, "").strip()
