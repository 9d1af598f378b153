"""Save and restore one participant through a real store, as the engine's steps do."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.ports.store import Draft, Store
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.trace import Trace


async def attempt(
    store: Store, participant: Participant, facts: Mapping[str, Mapping[str, Any]]
) -> tuple[Attempt, Draft, Operation]:
    """Set up a save that has reached the cut. `facts` are the reports of other participants."""
    operation = Operation("save", [participant], Trace("save", time.monotonic))
    operation.fence = await store.fence()
    operation.facts.update({name: dict(said) for name, said in facts.items()})
    draft = await store.begin(operation.fence)
    return Attempt(participant.name, operation, draft), draft, operation


async def publish(
    store: Store, draft: Draft, participant: Participant, facts: Mapping[str, Any]
) -> None:
    public = {key: value for key, value in facts.items() if not key.startswith("_")}
    body = {
        "topology": {participant.name: dict(await participant.describe())},
        "config": {},
        "anchor": None,
        "formats": {participant.name: participant.format_version},
        "facts": {participant.name: public},
    }
    await store.seal(draft, body)
    assert (await store.publish(draft)).published


async def save(
    store: Store, participant: Participant, facts: Mapping[str, Mapping[str, Any]]
) -> dict[str, Any]:
    """Publish a complete snapshot of one participant that has a `cut`, and return its facts."""
    seen, draft, _ = await attempt(store, participant, facts)
    said = dict(await participant.cut(seen) or {})
    await publish(store, draft, participant, said)
    return said


async def newest(
    store: Store, participant: Participant, *, going_back: bool = False
) -> tuple[Restore, Operation]:
    """Set up a restore of the newest verified snapshot, without calling any participant hook."""
    topology = {participant.name: dict(await participant.describe())}
    found = await store.newest(
        topology, {participant.name: participant.format_version}, if_bad="raise"
    )
    assert found is not None
    await store.restored(found)
    operation = Operation("restore", [participant], Trace("restore", time.monotonic))
    operation.fence = await store.fence()
    return Restore(participant.name, operation, found, going_back=going_back), operation
