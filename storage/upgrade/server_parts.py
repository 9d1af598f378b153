"""Turns the parts that a job's servers wrote (until 0.4.0) into records for its log (F14)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from quiesce.fsm.ports.outcome import left_out
from quiesce.fsm.ports.store import SavedPart
from quiesce.storage.parts.part import has_records

PACK_CHARS = 1 << 20  # Each rollout's next pack is in memory, because their contents are mixed.

type _Read = Callable[[str], Iterator[Any]]


class LogRecord(NamedTuple):
    """What one line of the log has. It builds on the previous one of its rollout and service.

    Attributes:
        service: The service that has this session, or "" for a journal.
        run: The run of a journal, or the run in which a session's history began.
        is_blob: Whether it is a pack of a sandbox's contents.
        is_result: Whether it is a result, in place of a journal.
        external: The sandbox states outside the snapshot that it refers to.
        is_carried: Whether its part is older than the snapshot, because its server was blocked.
    """

    rollout_id: str
    service: str
    run: int
    data: Any
    is_blob: bool = False
    is_result: bool = False
    external: tuple[Any, ...] = ()
    is_carried: bool = False


def records_for_log(gym: SavedPart, facts: Mapping[str, Mapping[str, Any]]) -> Iterator[LogRecord]:
    """Yield what the servers have saved of each rollout. It blocks, and raises ValueError.

    Args:
        facts: The facts of the snapshot's manifest.
    """
    without = left_out(facts)
    carried = facts.get("gym", {}).get("carried", ())
    folders = (file.path.rpartition("/")[0].removeprefix("gym/") for file in gym.files())
    for folder in dict.fromkeys(folders):
        kind, _, server = folder.partition("/")
        service = server.partition("/")[0]
        read = partial(_read, gym, folder)
        try:
            for record in _CONVERTERS[kind](read, service):
                if record.rollout_id not in without:
                    yield record._replace(is_carried=server in carried)
        except (AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"the part gym/{folder} is damaged: {error!r}") from error


def _read(gym: SavedPart, folder: str, name: str) -> Iterator[Any]:
    path = f"{folder}/{name}"
    return gym.records(path) if has_records(gym, path) else iter(())


def _pieces(records: Iterable[Any]) -> dict[str, list[Any]]:
    """Return the lines over which each rollout's journal or session is split, in order."""
    pieces = defaultdict[str, list[Any]](list)
    for record in sorted(records, key=lambda record: record.get("part", [0])[0]):
        pieces[record["rollout_id"]].append(record)
    return pieces


def _of_agent(read: _Read, _service: str) -> Iterator[LogRecord]:
    journals = _pieces(read("journals"))
    runs = {name: pieces[-1]["attempt_index"] for name, pieces in journals.items()}
    points = {point["rollout_id"]: point for point in read("save_points")}
    yield from _packs(read, "", runs, Counter())
    for name, pieces in journals.items():
        if name in points or pieces[0]["journal"].get("kind") != "program":
            yield from (LogRecord(name, "", runs[name], piece) for piece in pieces)
    for name, point in points.items():
        places = point, *(fallback["place"] for fallback in point.get("fallbacks", ()))
        external = tuple(place["state"] for place in places if place["external"])
        yield LogRecord(name, "", runs[name], point, external=external)
    for result in read("finished"):
        yield LogRecord(result["rollout_id"], "", result["attempt_index"], result, is_result=True)


def _of_resource(read: _Read, service: str) -> Iterator[LogRecord]:
    for name, pieces in _pieces(read("sessions")).items():
        yield from (LogRecord(name, service, pieces[-1]["lineage"], piece) for piece in pieces)
    terminals = {line["rollout_id"]: line for line in read("terminals") if line["log"]["commands"]}
    # A command's key begins with the lineage of its run.
    runs = {
        name: int(line["log"]["commands"][-1]["key"].partition(".")[0])
        for name, line in terminals.items()
    }
    counts = Counter[str]()
    yield from _packs(read, service, runs, counts)
    for name, line in terminals.items():
        state = (line["log"]["point"] or {}).get("state", {})
        external = (state["value"],) if state.get("external") else ()
        data = {**line, "contents": counts[name]}
        yield LogRecord(name, service, runs[name], data, external=external)


def _packs(
    read: _Read, service: str, runs: Mapping[str, int], counts: Counter[str]
) -> Iterator[LogRecord]:
    """Yield the sandboxes' contents in packs, and add each rollout's number of them to `counts`."""
    waiting = defaultdict[str, list[str]](list)
    chars = Counter[str]()
    numbers = Counter[str]()

    def pack(name: str) -> LogRecord:
        added = waiting.pop(name)
        data = {"rollout_id": name, "pack": numbers[name], "added": added, "dropped": []}
        numbers[name] += 1
        del chars[name]
        return LogRecord(name, service, runs[name], data, is_blob=True)

    for content in read("contents"):
        if (name := content["rollout_id"]) in runs:
            waiting[name].append(content["data"])
            counts[name] += 1
            chars[name] += len(content["data"])
            if chars[name] >= PACK_CHARS:
                yield pack(name)
    yield from map(pack, list(waiting))


def _of_policy(read: _Read, service: str) -> Iterator[LogRecord]:
    tokens = defaultdict[str, dict[str, Any]](dict)
    runs = {}
    for record in read("ledger"):
        if "tokens" in record:
            tokens[record["rollout_id"]][record["tokens"]] = record["data"]
        else:
            runs[record["rollout_id"]] = record["lineage"]
    for name, records in tokens.items():
        data = {"rollout_id": name, "lineage": runs[name], "number": 0, "records": records}
        yield LogRecord(name, service, runs[name], data)


_CONVERTERS = {"agent": _of_agent, "resource": _of_resource, "policy": _of_policy}
