"""Shows the first traceback of each kind that an agent raises, and counts the later ones."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Iterator

from tqdm import tqdm

from quiesce.jobs.workers.users_keys import dotenv_values
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.storage.journal.credentials import add_known_keys
from quiesce.storage.journal.url_keys import masked_error
from quiesce.util.logs import counted, plain

MAX_KINDS = 20
MAX_MESSAGE_CHARS = 2000
_BREAKPOINT_ADVICE = "The debugger has quit. It gets your input only in a run with --foreground."


def without_secrets(text: str, known: Iterable[str | None] = ()) -> str:
    """Mask the keys in text that no worker has masked, such as an earlier release's error."""
    add_known_keys(dotenv_values(), known)
    return masked_error(text)


class AgentErrors:
    """The exceptions of an agent. Those with the same type and frames are of one kind."""

    def __init__(self) -> None:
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
            reply.error[:MAX_MESSAGE_CHARS],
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
