"""Loggers that escape control characters, since messages quote servers, models and files."""

from __future__ import annotations

import logging

from quiesce.fsm.ports.escaping import plain

_TRACEBACKS = logging.Formatter()


def logger(name: str) -> logging.Logger:
    """Return the named logger, with a filter that escapes control characters.

    Each message is then a single line, whichever handlers and formatters print it. Tracebacks keep
    their line breaks.
    """
    found = logging.getLogger(name)
    found.addFilter(_in_plain_text)
    return found


def _in_plain_text(record: logging.LogRecord) -> bool:
    """Escape the record's message and traceback.

    A record that needs no escaping is left unchanged, because some handlers group by `msg`.
    """
    try:
        said = record.getMessage()
    except Exception:  # noqa: BLE001  an argument's `__str__` failed; the handlers report that
        return True
    if (shown := plain(said)) != said:
        record.msg, record.args = shown, None
    if record.exc_info:
        raised = _TRACEBACKS.formatException(record.exc_info)
        if (shown := plain(raised, lines=True)) != raised:
            # Formatters print `exc_text` if it is set. Clearing `exc_info` keeps them from
            # formatting the exception again.
            record.exc_info, record.exc_text = None, shown
    return True
