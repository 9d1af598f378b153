"""The reference job's targets and the ratios to the peers, looked up in the measured tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.goals import Figure
from benchmarks.peers.compare import DBOS, JOB, LANGGRAPH, LANGGRAPH_TUNED, LOCAL, PEERS, Contender
from benchmarks.reference_job import FIRST, REPLAY, RESTORE, RESTORED, TWO_TURNS
from benchmarks.tables import Table, cell
from benchmarks.trainer import DEFAULT, TRANSFER_QUEUE

TARGET_COLUMNS = ("Reference job", "Floor or peer", "Target", "Result", "Verdict")
PAUSE_TARGETS_MS = {DEFAULT: 100, TRANSFER_QUEUE: 300}
COMPARED = (  # heading, table, column
    ("Added CPU per turn", "peer costs", "added"),
    ("Total CPU per turn, paced", "peer kills", "CPU ms per turn"),
    ("Bytes on disk", "peer costs", "MB on disk"),
    ("Recovery CPU", "peer kills", "recovery CPU s"),
)
RATIO_COLUMNS = ("quiesce / peer", *(heading for heading, *_ in COMPARED))
SUMMARY_COLUMNS = ("`Job` with slow tools", "Target", "Tool with a codec", "Replayed tool")
MAX_LOST_PERCENT = 1
MAX_REDONE_S = 2

Row = tuple[str, ...]


def summary(tables: Sequence[Table]) -> list[Row]:
    """Return the headline figures, with a column for each kind of tool, if they were measured."""
    records = {table.kind: table.records() for table in tables}
    if "slow costs" not in records:
        return []
    kills = records["slow kills"]

    def row(name: str, values: list[float], unit: str, limit: float | None = None) -> Row:
        cells = [
            cell(round(value, 2))
            + unit
            + ("" if limit is None or value <= limit else ", **missed**")
            for value in values
        ]
        return name, "" if limit is None else f"{limit}{unit}", *cells

    lost = [each["throughput lost %"] for each in records["slow costs"]]
    finished_s = [each["model s"] + each["tool s"] for each in kills]
    return [
        row("Throughput lost, against no quiesce", lost, "%", MAX_LOST_PERCENT),
        row("Finished work redone after SIGKILL, per rollout", finished_s, " s", MAX_REDONE_S),
        row("The model's part of that", [each["model s"] for each in kills], " s"),
        row("Also redone: the call in flight", [each["in flight s"] for each in kills], " s"),
    ]


def targets(tables: Sequence[Table]) -> list[Row]:
    """Return a row for each target that these tables have measured."""
    rows = [*_of_plane(tables, DEFAULT), *_of_turns(tables), *_of_kills(tables)]
    return rows + list(_of_plane(tables, TRANSFER_QUEUE))


def ratios(tables: Sequence[Table]) -> list[Row]:
    """Return quiesce's figures as multiples of each peer's. Ratios above 1 are bold."""
    rows = []
    for ours in (LOCAL, JOB):
        for peer in PEERS:
            pairs = [
                (_of(tables, ours, kind, column), _of(tables, peer, kind, column))
                for _, kind, column in COMPARED
            ]
            if None not in pairs[0]:
                name = f"{ours.name.removeprefix('quiesce, ')} / {peer.name}"
                cells = [f"**{a / b:.2f}**" if a > b else f"{a / b:.2f}" for a, b in pairs]
                rows.append((name, *cells))
    return rows


def _row(name: str, floor: str, target: str, result: str, is_met: bool) -> Row:
    return name, floor, target, result, "met" if is_met else "**missed**"


def _of_plane(tables: Sequence[Table], plane: str) -> Iterator[Row]:
    def value(kind: str, column: str, **where: str) -> float:
        return Figure(kind, {"data plane": plane, **where}, column, "").value(tables)

    if (floor_mb := value("job floors", "MB")) is None:
        return
    prefix = "" if plane == DEFAULT else "TransferQueue: "

    def row(name: str, *rest: str | bool) -> Row:
        return _row(prefix + name if prefix else name[0].upper() + name[1:], *rest)

    size_mb = value("job saves", "MB", save=FIRST)
    result = f"{cell(size_mb)} MB, {size_mb / floor_mb:.2f}x"
    yield row("snapshot", f"{cell(floor_mb)} MB", "2x floor", result, size_mb <= 2 * floor_mb)

    name, used_mb, idle = "peak memory, all processes", value("job memory", "peak"), ""
    if plane != DEFAULT:
        without_ray_mb = Figure("job memory", {"data plane": DEFAULT}, "idle", "").value(tables)
        ray_mb = value("job memory", "idle") - (without_ray_mb or 0.0)
        name, used_mb, idle = (
            f"{name}, above idle Ray",
            used_mb - ray_mb,
            f"Idle Ray: {cell(ray_mb)} MB",
        )
    yield row(name, idle, "1,000 MB", f"{cell(used_mb)} MB", used_mb <= 1000)

    limit_ms = PAUSE_TARGETS_MS[plane]
    for save, name in (
        (FIRST, "pause of the first save"),
        (RESTORED, "pause of the first save after a restore"),
        (TWO_TURNS, "pause after all took two turns"),
    ):
        pause_ms = value("job saves", "pause ms", save=save)
        yield row(name, "", f"{limit_ms} ms", f"{cell(pause_ms)} ms", pause_ms <= limit_ms)

    for name, cpu_s, floor, limit_s in (
        ("whole first save, CPU", value("job saves", "net CPU s", save=FIRST), "write s", 2),
        ("restore without replay, CPU", value("job CPU", "total", phase=RESTORE), "read s", 3),
    ):
        floor_s = value("job floors", floor)
        yield row(name, f"{cell(floor_s)} s", f"{limit_s} s", f"{cell(cpu_s)} s", cpu_s <= limit_s)

    replay_s, loops_s = value("job CPU", "total", phase=REPLAY), value("job floors", "loops s")
    floor, result = (
        f"The loops alone: {cell(loops_s)} s",
        f"{cell(replay_s)} s, {replay_s / loops_s:.2f}x",
    )
    yield row("replay, CPU", floor, "1.5x floor", result, replay_s <= 1.5 * loops_s)


def _of_turns(tables: Sequence[Table]) -> Iterator[Row]:
    for turn in (row for table in tables if table.kind == "long turn" for row in table.records()):
        name = f"Policy server, CPU of one turn at {turn['tokens']:,} tokens"
        floor_ms, turn_ms = turn["floor"], turn["policy server"]
        yield _row(name, f"{cell(floor_ms)} ms", "5 ms", f"{cell(turn_ms)} ms", turn_ms <= 5)
    ours_ms, *peers_ms = (_of(tables, each, "peer costs", "added") for each in (JOB, *PEERS))
    if None not in (ours_ms, *peers_ms):
        name, peers = "Added CPU per turn, `Job`", _peers(tables, "peer costs", "added", " ms")
        yield _row(name, peers, "Below both", f"{cell(ours_ms)} ms", ours_ms < min(peers_ms))


def _of_kills(tables: Sequence[Table]) -> Iterator[Row]:
    for ours, setting, column, unit, limit in (
        (LOCAL, "local rollouts with `write_ahead`", "turns, worst kill", " turns", 0),
        (JOB, "`Job`'s defaults", "seconds, worst kill", " s", 2),
    ):
        if (redone := _of(tables, ours, "peer kills", column)) is not None:
            name, peers = (
                f"Redone after SIGKILL, {setting}",
                _peers(tables, "peer kills", column, unit),
            )
            yield _row(name, peers, f"{limit}{unit}", cell(redone) + unit, redone <= limit)


def _peers(tables: Sequence[Table], kind: str, column: str, unit: str) -> str:
    dbos, *forms = (_of(tables, each, kind, column) for each in (DBOS, LANGGRAPH, LANGGRAPH_TUNED))
    if None in (dbos, *forms):
        return ""
    span = " to ".join(dict.fromkeys(map(cell, sorted(forms))))
    return f"DBOS {cell(dbos)}{unit}, LangGraph {span}{unit}"


def _of(tables: Sequence[Table], contender: Contender, kind: str, column: str) -> float | None:
    return Figure(kind, {"contender": contender.name}, column, "").value(tables)
