"""The model calls of one run: sent, parked at the gate, repeated, settled in the journal."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Mapping
from typing import Any

import httpx

from quiesce.participants.gym.client.client import NEVER_SENT
from quiesce.participants.gym.protocol import branching, recovery, wire
from quiesce.participants.gym.protocol.loose_json import json_of, mapping
from quiesce.participants.gym.protocol.reply import Reply, headers_of
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.http import correction
from quiesce.participants.gym.servers.http.sse import is_stream
from quiesce.participants.gym.servers.runs.known import GATE, MODEL, RETRY, Run
from quiesce.participants.gym.servers.runs.neighbours import Neighbours
from quiesce.participants.replay.journal import Entry, Failure

# After each try, for about a minute: a neighbour that is started again takes that long.
PAUSES_S = (0.05, 0.1, 0.2, 0.5, *[1.0] * 55, None)
UNSENDABLE = httpx.LocalProtocolError.__name__  # such as a header with a line break: it stays so
_FINAL = ("Timeout", UNSENDABLE)
_QUOTED_HEADER = re.compile("(?<=^Illegal header value).*")  # may be a key, which no journal keeps
Outcome = Reply | Failure


class Calls:
    """Of one run."""

    def __init__(self, run: Run, gate: Gate, neighbours: Neighbours) -> None:
        self._run, self._gate, self._neighbours = run, gate, neighbours

    async def ask_model(self, entry: Entry, request: httpx.Request) -> tuple[Outcome, str | None]:
        """The outcome, and the key of its token-capture row. Parks at the gate while it is closed.
        A repeat is safe: the policy server knows calls by their number."""
        reached = set[str]()
        for pause_s in PAUSES_S:
            await self._wait_at_gate(entry, lambda: not self._gate.closed)
            server = self._neighbours.server_for(entry.server, self._run.rollout_id)
            if reached - {server}:  # L10: that one may yet write this call's row
                raise await self._run.suspend(wire.SERVER_LOST, f"{min(reached)} is given up")
            outcome, headers, never_sent = await self._send(entry, MODEL, request)
            code = await self._check_refusal(outcome)
            reached |= set() if never_sent or code == wire.PARKED else {server}
            lost = isinstance(outcome, Failure) and not outcome.kind.endswith(_FINAL)
            lost = lost or (never_sent and self._was_there(entry))
            if pause_s is None or not (code == wire.PARKED or lost):
                break
            # H5: between two tries it is not parked; when our own gate closes it parks at once.
            await self._pause(entry, pause_s)
        if lost:
            await self._check_away(entry)
        return outcome, headers.get(wire.ROW)

    async def _check_away(self, entry: Entry) -> None:
        """L1: a loop does not hear of an outage."""
        if self._was_there(entry):
            raise await self._run.suspend(wire.SERVER_AWAY, f"{entry.server} does not answer")

    def _was_there(self, entry: Entry) -> bool:
        """A server that was never reached may be a wrong address."""
        return entry.server in self._neighbours.reached or self._run.recovering

    async def _pause(self, entry: Entry, pause_s: float) -> None:
        self._move(entry, RETRY)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._gate.until(lambda: self._gate.closed), pause_s)

    # -- one try -------------------------------------------------------------------------------

    async def _send(
        self, entry: Entry, place: str, request: httpx.Request, more: Mapping[str, str] = {}
    ) -> tuple[Outcome, dict[str, str], bool]:
        """The outcome, the reply's headers, and whether it is certain that nothing was sent."""
        self._move(entry, place)
        neighbours = self._neighbours
        request.headers.pop(recovery.REWIND, None)
        request.headers.update({**self._identity(entry), **more})
        server = neighbours.server_for(entry.server, self._run.rollout_id)
        neighbours.send_to(server, request)
        try:
            async with neighbours.cutoff.calling(server):
                response = await neighbours.transports[server].handle_async_request(request)
                content = await response.aread()
                await response.aclose()
        except TimeoutError:
            return Failure(httpx.ReadError.__name__, f"{server} is given up"), {}, False
        except httpx.TransportError as error:
            failure = Failure(type(error).__name__, _QUOTED_HEADER.sub("", str(error)))
            if isinstance(error, httpx.ReadError | httpx.RemoteProtocolError):
                neighbours.reached.add(entry.server)
            return failure, {}, isinstance(error, NEVER_SENT)
        neighbours.reached.add(entry.server)
        reply = Reply(response.status_code, headers_of(response.headers.raw), content)
        if entry.call is not None and is_stream(response.headers):
            reply = correction.applied(reply)
        return reply, dict(reply.headers), False

    def _identity(self, entry: Entry) -> dict[str, str]:
        run, journal = self._run, self._run.journal
        headers = {
            wire.ROLLOUT: run.rollout_id,
            wire.RUN: str(run.run),
            wire.LINEAGE: str(run.lineage),
        }
        if entry.call is not None:
            headers |= {wire.CALL: entry.call, correction.HEADER: "yes"}
            if (after := journal.after()) is not None:
                headers[wire.AFTER] = after
                headers[wire.ROW] = journal.row_of(after)  # for a new policy server (L10)
        else:
            headers[wire.REQUEST] = request_id(run.lineage, entry)
            headers[wire.EXPECT_REVISION] = str(journal.revisions.get(entry.server, 0))
            headers[recovery.EXPECT_CHAIN] = self._chain(entry.server)
            if journal.forks:
                headers[branching.FORK] = "yes"
        if run.recovering:
            headers[recovery.RECOVERING] = "yes"
        return headers

    def _chain(self, server: str) -> str:
        journal = self._run.journal
        if server not in journal.revisions:
            return ""
        entries = map(journal.entry, range(journal.issued, 0, -1))
        last = next((e for e in entries if e.server == server and e.revision is not None), None)
        return chain_of(last.outcome if last else None)

    # -- bookkeeping ---------------------------------------------------------------------------

    def _move(self, entry: Entry, place: str) -> None:
        self._run.move(entry.number, place)
        self._gate.stir()

    async def _wait_at_gate(self, entry: Entry, condition: Callable[[], bool]) -> None:
        if not condition():
            self._move(entry, GATE)
            self._run.stand_still_if_parked()
            await self._gate.until(condition)

    def settle(self, entry: Entry, outcome: Outcome, **named: Any) -> None:
        run = self._run
        run.journal.settle(entry, outcome, run.run.attempt_index, **named)
        self._gate.touch()

    async def _check_refusal(self, outcome: Outcome) -> str | None:
        """The code of a refusal by one of our servers. Raises if this run cannot go on."""
        code = code_of(outcome)
        if code == wire.REVISION_MISMATCH:
            raise await self._run.suspend(code, "a server does not have its session")
        if code == branching.NOT_FORKABLE and self._run.journal.forks:
            raise self._run.cancel(code, detail_of(outcome))
        if code in wire.LOST or (code == wire.RESTART_ONLY and self._run.recovering):
            raise self._run.cancel(code, "a server refused to go on with this history")
        return code


def request_id(lineage: int, entry: Entry) -> str:
    return f"{lineage}.{entry.number}"


def chain_of(outcome: Outcome | None) -> str:
    """Empty if it is not known."""
    return dict(outcome.headers).get(recovery.CHAIN, "") if isinstance(outcome, Reply) else ""


def code_of(outcome: Outcome) -> str | None:
    code = _refusal(outcome).get("code")
    return code if isinstance(code, str) else None


def detail_of(outcome: Outcome) -> str:
    return str(_refusal(outcome).get("detail", ""))


def _refusal(outcome: Outcome) -> Mapping[str, Any]:
    if isinstance(outcome, Failure) or outcome.status != httpx.codes.CONFLICT:
        return {}
    return mapping(mapping(json_of(outcome.body)).get("error"))
