"""Checks that an environment's sessions behave the same after a restore."""

from __future__ import annotations

import asyncio
import json
import tempfile
from pathlib import Path
from typing import Any

import httpx

from quiesce.participants.testing.differences import difference
from quiesce.participants.testing.session_check.life import Broke, ForkServer, Make, ServerProcess
from quiesce.participants.testing.session_check.rollout import Play, Rollout

ANEW = 1_000_000  # the lineage of the rollout that starts over, higher than all earlier runs


def check_sessions(make: Make, play: Play, *, limit_s: float = 60.0) -> None:
    """Test that an environment's session is the same after a crash and a restore.

    `play` runs three times: in one process; with the session restored into a new process for each
    request; and in the first process again, as a rollout that starts over. All responses must be
    equal. Clocks and random numbers are the same each time, so responses may contain them, and
    random state is compared like any other.

    Args:
        make: `make(root, token)` returns the `ResourceServer` as you serve it. It must be a
            module-level function, so that a new process can import it.
        play: Sends one rollout's requests, such as `await http.post("/step", json={...})`, the same
            ones each time. State that it never requests is not compared.
        limit_s: The time limit of each response.

    Raises:
        AssertionError: A response differs. The message says which one, and how.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    with tempfile.TemporaryDirectory() as folder:
        lives = ForkServer(make, Path(folder), limit_s)
        try:
            _Check(lives).run(play)
        except Broke as problem:
            raise AssertionError(str(problem)) from None
        finally:
            lives.end()


class _Check:
    def __init__(self, lives: ForkServer) -> None:
        self._lives = lives

    def run(self, play: Play) -> None:
        """Play the rollout with and without restores. Raise `Broke` if a response differs."""
        first = self._lives.begin()
        if first.mode == "restart_only":
            raise Broke("it has no codec and no mode: every rollout that uses it starts over")
        whole = Rollout(lambda: first)
        asyncio.run(whole.play(play))
        if first.mode == "replay":
            self._ask_again(first, whole)
            return
        when = "by a new process, into which the session was restored"
        asyncio.run(Rollout(self._moved, whole.told, when).play(play))
        when = "when the rollout starts over in the same process"
        again = Rollout(lambda: first, whole.told, when, lineage=ANEW)
        asyncio.run(again.play(play))

    def _moved(self) -> ServerProcess:
        """Move the session into a new process and return it. The first process is left running."""
        if len(self._lives.there) == 1:
            return self._lives.begin()
        records = self._lives.there[-1].export()
        self._lives.there.pop().end()
        new = self._lives.begin()
        new.restore(records)
        if found := difference(_state(new.export()), _state(records)):
            raise Broke(f"after import_session, export_session gives another state: {found}")
        return new

    def _ask_again(self, first: ServerProcess, whole: Rollout) -> None:
        """Check that replay mode can rebuild the session, in a new process and in the first one.

        Any request to a restored session triggers the replay of its saved requests.
        """
        records = first.export()
        for life, where in (
            (self._lives.begin(), "a new process"),
            (first, "a process that lived on"),
        ):
            life.restore(records)
            reply = life.ask(whole.marked(httpx.Request("GET", "http://environment/")))
            if reply.status == httpx.codes.CONFLICT:
                raise Broke(f"in {where}: {json.loads(reply.body)['error']['detail']}")


def _state(records: list[Any]) -> Any:
    """Return the saved state of the only rollout, or None."""
    return records[0]["state"] if records else None
