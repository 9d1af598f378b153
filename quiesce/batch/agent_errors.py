"""Shows the first traceback of each kind that an agent raises, and counts the later ones."""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator

from tqdm import tqdm

from quiesce.fsm.ports.logs import counted, plain
from quiesce.fsm.ports.secrets import MIN_KEY_CHARS, redacted_urls
from quiesce.jobs.variables import dotenv_values
from quiesce.participants.gym.protocol.wire import RunReply

MAX_KINDS = 20
MAX_MESSAGE_CHARS = 2000
_SECRET_NAME = re.compile(r"(?i)(KEY|TOKEN|SECRET|PASSWORD)S?(_?[0-9]+)?$")
_BREAKPOINT_ADVICE = "The debugger has quit. It gets your input only in a run with --foreground."


def without_secrets(text: str, known: Iterable[str | None] = ()) -> str:
    """Hide the `known` keys, those of URLs, and those in variables that are named like keys."""
    variables = [*os.environ.items(), *dotenv_values().items()]
    secrets = [value.strip() for name, value in variables if _SECRET_NAME.search(name)]
    for secret in sorted([*secrets, *filter(None, known)], key=len, reverse=True):
        if len(secret) >= MIN_KEY_CHARS:
            text = text.replace(secret, "***")
    return redacted_urls(text)


class AgentErrors:
    """The exceptions of an agent. Those with the same type and frames are of one kind."""

    def __init__(self, api_key: str | None) -> None:
        self._api_key = api_key
        self._counts = Counter[tuple[str, str]]()
        self._first_rollouts: dict[tuple[str, str], str] = {}

    def add(self, reply: RunReply) -> None:
        """Count the exception that has ended a rollout, if any, and print it if its kind is new."""
        if not (reply.error and reply.frames):
            return
        name = reply.error.partition(":")[0]
        kind = name, reply.frames
        self._counts[kind] += 1
        if kind in self._first_rollouts or len(self._first_rollouts) == MAX_KINDS:
            return
        self._first_rollouts[kind] = reply.rollout_id
        lines = [
            f"The agent has raised an exception in {reply.rollout_id}.",
            "Traceback (most recent call last):",
            reply.frames,
            without_secrets(reply.error, [self._api_key])[:MAX_MESSAGE_CHARS],
        ]
        if name == "BdbQuit":
            lines.append(_BREAKPOINT_ADVICE)
        tqdm.write(plain("\n".join(lines), lines=True), file=sys.stderr)

    def lines(self) -> Iterator[str]:
        """Yield a line of the summary for each kind, with the most frequent first."""
        for kind, count in self._counts.most_common():
            if first := self._first_rollouts.get(kind):
                yield f"raised       {kind[0]:.60} in {counted(count, 'rollout')}, first in {first}"
        if rest := sum(n for kind, n in self._counts.items() if kind not in self._first_rollouts):
            yield f"raised       other exceptions in {counted(rest, 'rollout')}"
