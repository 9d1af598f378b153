"""Models a run's next call, and how the policy or resource server handles it (L4, L5)."""

from __future__ import annotations

from collections.abc import Iterator

from attrs import frozen

from quiesce.fsm.checking.model.recovery_world import (
    LOOP,
    POLICY,
    REFUSED,
    SERVER_AWAY,
    SERVER_LOST,
    TOOLS,
    Call,
    Guard,
    History,
    Neighbour,
    Run,
    World,
    history_of,
)

Outcome = tuple[str, World, Run]  # the move's description, and the resulting world and run


@frozen
class Calls:
    guards: frozenset[Guard]

    def outcomes(self, world: World, run: Run) -> Iterator[Outcome]:
        """Yield each way in which the run's next model or tool call can go."""
        if (callee := run.callee) is None:
            return
        if callee in world.away:
            if callee not in world.waited:  # waiting again would only increase the run number
                waited = world._replace(waited=world.waited | {callee})
                yield f"waits a minute for {callee}", waited, run._replace(ended=SERVER_AWAY)
            return
        known = world.policy if callee == POLICY else world.tools
        if run.number < known.run:
            if Guard.STALE_REFUSAL in self.guards:
                yield f"is stale for {callee}", world, run._replace(ended=REFUSED)
                return
            world = world._replace(broken=f"L6: the run number goes back on {callee}")
        if run.lineage > known.lineage:
            known = Neighbour(lineage=run.lineage, spare=known.spare)
        known = known._replace(run=run.number)
        call = self._model_call if callee == POLICY else self._tool_call
        yield from call(world, run, known, 0)
        if run.recovering and world.whims:
            for label, after, its in call(world.whim(), run, known, 1):
                yield f"asks something else, and {label}", after, its

    def _has_kept(self, run: Run) -> bool:
        """Return whether a repeated call of this run can get the server's cached response."""
        return run.recovering and Guard.KEPT_REPLIES in self.guards

    def _model_call(
        self, world: World, run: Run, policy: Neighbour, asked: int
    ) -> Iterator[Outcome]:
        """Yield the cached or a newly generated response to the request `asked`."""
        label, call = "gets the kept reply of the model", policy.kept
        if call is None or call.asked != asked or not self._has_kept(run):
            world = world.captured(run.number).worked(POLICY)
            # The model samples, so each generation has different tokens.
            label, call = "gets a generation", Call(asked, world.rows.count(run.number), run.number)
        yield label, world._replace(policy=policy._replace(kept=call)), _heard(run, call)

    # -- sessions ------------------------------------------------------------------------------

    def _tool_call(self, world: World, run: Run, tools: Neighbour, asked: int) -> Iterator[Outcome]:
        """Yield how the tool request `asked` is applied, or why its session does not fit."""
        world, history = world._replace(tools=tools), history_of(run.journal)
        before, later = tools.session[: len(history)], tools.session[len(history) :]
        fits = len(before) == len(history) and self._is_on(before, run)
        if fits and not later:
            for label, after, answer in _applied(world, asked, 0):
                yield label, after, _heard(run, Call(asked, answer, on=before))
        elif fits and later[0][0] == asked and self._has_kept(run):
            yield "gets the kept reply of a tool", world, _heard(run, Call(*later[0], on=before))
        elif run.recovering and tools.spare is not None:
            saved = tools.spare.session if tools.spare.lineage == run.lineage else ()
            yield from self._rebuilding(world, run, saved)
        else:
            yield "finds another session", world, run._replace(ended=SERVER_LOST)

    def _is_on(self, session: History, run: Run) -> bool:
        """Return whether the run's history passed through this state, as the server can tell."""
        passed = history_of(run.journal)[: len(session)]
        by_chain = run.recovering and Guard.CHAIN in self.guards
        return passed == session if by_chain else len(passed) == len(session)

    def _rebuilding(self, world: World, run: Run, saved: History) -> Iterator[Outcome]:
        """Yield one step of rebuilding the session that the journal depends on."""
        session = world.tools.session
        start = max((state for state in (session, saved, ()) if self._is_on(state, run)), key=len)
        if start != session:
            rewound = world._replace(tools=world.tools._replace(session=start))
            yield f"has its session rewound to revision {len(start)}", rewound, run
            return
        index = [at for at, callee in enumerate(LOOP) if callee == TOOLS][len(session)]
        then = run.journal[index]
        for label, after, answer in _applied(world, then.asked, then.answer):
            if answer == then.answer:
                yield f"asks again, and {label}", after, run
            else:
                back = run._replace(journal=run.journal[:index], ended=SERVER_LOST)
                yield f"asks again, {label}, and goes back", after, back


def _applied(world: World, asked: int, usual: int) -> Iterator[tuple[str, World, int]]:
    """Yield the results of running a tool request: its `usual` response, or the other one."""

    def answering(world: World, answer: int) -> World:
        session = (*world.tools.session, (asked, answer))
        return world._replace(tools=world.tools._replace(session=session)).worked(TOOLS)

    yield "has a tool applied", answering(world, usual), usual
    if world.whims and world.number:  # before any recovery, the two responses are equivalent
        yield "gets another answer of a tool", answering(world.whim(), 1 - usual), 1 - usual


def _heard(run: Run, call: Call) -> Run:
    """Return the run with this completed call appended to its journal."""
    return run._replace(journal=(*run.journal, call))
