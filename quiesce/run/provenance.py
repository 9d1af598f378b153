"""What a score has measured: the model and its sampling parameters."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from quiesce.models.trained_models import SENT_MODEL
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.histories.history import History, turns_of
from quiesce.util.reply import Reply

_SERVED_MODEL = re.compile(rb'"model(?:Version)?"\s*:\s*"([^"\\]{1,256})"')


def models_of(calls: Sequence[Row], history: History) -> str:
    """Name the models of a rollout's turns, such as "gpt-4o (gpt-4o-2024-08-06)".

    The name in parentheses is the one in the replies, because a server can change what an alias
    stands for.
    """
    requested = sorted({call.get(SENT_MODEL, call["model"]) for call in calls} - {""})
    replies = (turn.outcome for turn in turns_of(history.journal))
    found = (_SERVED_MODEL.search(reply.body) for reply in replies if isinstance(reply, Reply))
    served = sorted({match[1].decode(errors="replace") for match in found if match})
    if requested and served and served != requested:
        return f"{', '.join(requested)} ({', '.join(served)})"
    return ", ".join(requested or served)


def sampling_of(calls: Sequence[Row]) -> str:
    """Return a rollout's sampling parameters as JSON, with a list for one that has varied."""
    by_call = [
        json.loads(text) for text in dict.fromkeys(call.get("sampling") for call in calls) if text
    ]
    parameters = {}
    for name in sorted({name for call in by_call for name in call}):
        values = (call.get(name) for call in by_call)
        distinct = list(dict.fromkeys(None if value is None else float(value) for value in values))
        parameters[name] = distinct[0] if len(distinct) == 1 else distinct
    return json.dumps(parameters) if calls else ""
