"""Names a run's stateless calls, so that their tool finds what it has logged of them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from quiesce.participants.gym.protocol import recovery
from quiesce.servers.agent.runs import LoopRun
from quiesce.storage.journal.journal import Entry


class StatelessNames:
    """Knows which calls an earlier run has left unanswered, and which call repeats each."""

    def __init__(self, run: LoopRun, *, has_log: bool) -> None:
        self._run = run
        self._has_log = has_log
        is_continued = run.plan.cause in ("restored", "recovered")
        saved = run.plan.journal.entries if run.plan.journal and is_continued else ()
        self._lost = [entry for entry in saved if entry.outcome is None and not entry.abandoned]

    def headers_for(self, entry: Entry, unlogged: Iterable[int]) -> dict[str, str]:
        """Return a call's headers, given the numbers of the calls that may not be logged yet."""
        lost = [each for each in self._lost if each.server == entry.server]
        headers = {recovery.GROUP: self._run.group_header}
        if lost:
            # A run that is not replayed exactly may make that call at another place, or change it.
            digest = _digest_of(entry)
            repeated = min(
                lost, key=lambda it: (_digest_of(it) != digest, it.number != entry.number)
            )
            self._lost.remove(repeated)
            headers[recovery.REPEATS] = self._name_of(repeated)
        # A snapshot may have only some of a judge's answers, and a lost worker's is out of date.
        if not self._has_log and (lost or self._run.plan.cause == "recovered"):
            headers[recovery.CUT_OFF] = "yes"
        others = (self._run.journal.entry(number) for number in unlogged if number > 0)
        calls = (entry, *lost, *(each for each in others if each.server == entry.server))
        return headers | {recovery.UNANSWERED: " ".join(dict.fromkeys(map(self._name_of, calls)))}

    def _name_of(self, entry: Entry) -> str:
        # An answer may quote a key from a URL, which only the journal can hide.
        digest = "" if self._run.journal.keys.were_sent else _digest_of(entry)
        return recovery.call_name(entry.number, digest)


def _digest_of(entry: Entry) -> str:
    request = ascii((entry.method, entry.route, entry.digest, entry.inputs))
    return hashlib.sha256(request.encode()).hexdigest()[:16]
