"""Turns the stored rows of a comparison into the figures and tables that the pages show."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any

from attrs import frozen

from benchmarks.comparison.scenario import Row
from benchmarks.comparison.training import (
    JOB,
    JOB_REPLAYED,
    KEEPS,
    KEEPS_GROUPS,
    RESTARTS,
    Contender,
)
from benchmarks.report import PAGE_COLUMNS, grid
from benchmarks.tables import cell

# By the name of a section: its "machine", its "setup" and its "rows".
Results = Mapping[str, Mapping[str, Any]]
RARE_CRASH_H = 4


def to_json(results: Results) -> str:
    """Return JSON with one line per row, so that two runs can be compared with diff."""
    text = json.dumps(results, indent=1)
    text = re.sub(r"(?<=: )\d+\.\d{5,}\b", lambda number: f"{float(number[0]):.5g}", text)
    return re.sub(r"\{[^{}]*\}", lambda row: json.dumps(json.loads(row[0])), text) + "\n"


def percent(share: float | None) -> str:
    if share is None:
        return "n/a"
    return f"{share:.0%}" if share in (0, 1) or 0.0995 <= share < 0.995 else f"{share:.1%}"


def seconds(value: float) -> str:
    return f"{value:,.0f} s" if abs(value) >= 10 else f"{value:.1f} s"


@frozen
class Runs:
    """A contender's runs on all seeds, either with kills or without."""

    rows: Sequence[Row]

    def mean(self, key: str) -> float:
        return fmean(row[key] for row in self.rows)

    def share(self, part: str, whole: str) -> float | None:
        return self.mean(part) / self.mean(whole) if self.mean(whole) else None

    def wasted(self, needed: str, done: str) -> float:
        # Stored seconds are rounded, so what was needed can seem a little above what was done.
        return max(0.0, round(1 - (self.share(needed, done) or 1), 4))

    @property
    def tokens_wasted(self) -> float:
        return self.wasted("needed_tokens", "tokens")

    @property
    def time_s(self) -> float:
        return self.mean("time_s")

    @property
    def long_trained(self) -> float | None:
        return self.share("long_trained", "long")


@frozen
class Outcome:
    name: str
    killed: Runs
    calm: Runs


@frozen
class Headline:
    title: str
    value: Callable[[Runs], float | None]
    text: Callable[[Any], str]

    def of(self, runs: Runs) -> str:
        return self.text(self.value(runs))


WASTED = Headline("Tokens wasted", lambda runs: runs.tokens_wasted, percent)
TIME = Headline("Time to finish", lambda runs: runs.time_s, seconds)
LONG = Headline("Long rollouts trained", lambda runs: runs.long_trained, percent)
HEADLINES = (WASTED, TIME, LONG)


def outcomes(rows: Sequence[Row]) -> list[Outcome]:
    def runs(name: str, *, killed: bool) -> Runs:
        return Runs([row for row in rows if (row["contender"], row["killed"]) == (name, killed)])

    names = dict.fromkeys(row["contender"] for row in rows)
    return [Outcome(name, runs(name, killed=True), runs(name, killed=False)) for name in names]


def blocks(results: Results) -> dict[str, str]:
    """Return the Markdown blocks of the sections that were measured, by name."""
    sections = {"training": _training, "evaluation": _evaluation, "gateways": _gateways}
    found = {}
    for name, section in results.items():
        found |= sections[name](section["setup"], section["rows"])
    machines = [(f"`{name}`", section["machine"]) for name, section in results.items()]
    return found | {"machines": grid(("Section", "Machine"), machines)}


def _headlines(each: Iterable[Outcome], figures: Sequence[Headline]) -> str:
    columns = ["With kills (and without)", *(figure.title for figure in figures)]
    rows = [
        [one.name, *(f"{figure.of(one.killed)} ({figure.of(one.calm)})" for figure in figures)]
        for one in each
    ]
    return grid(columns, rows)


def _summary(setup: Row, each: Sequence[Outcome]) -> str:
    """Compare the worst `Job` with the plain loops that train on the same rollouts."""

    def wasted(*contenders: Contender) -> list[float]:
        names = {contender.name for contender in contenders}
        return [one.killed.tokens_wasted for one in each if one.name in names]

    job = max(wasted(JOB, JOB_REPLAYED))
    loops = wasted(RESTARTS, KEEPS, KEEPS_GROUPS)
    return _paragraph(
        f"**Through {{kills}} crashes, a `Job` wastes {percent(job)} of the generated tokens. "
        f"Plain loops that train on the same rollouts waste {percent(min(loops))} to "
        f"{percent(max(loops))}.**",
        setup,
    )


def _training(setup: Row, rows: Sequence[Row]) -> dict[str, str]:
    each = outcomes(rows)
    sizes = _paragraph(
        "The job has {steps} steps of {groups_per_step} groups of {group_size} rollouts, and "
        "`max_staleness={max_staleness}`. A rollout has a median of {turns} turns, and at most "
        "{max_turns}. Model calls take {model_s:g} s on average. Tool calls take a median of "
        "{tool_s:g} s, and at most {max_tool_s:g} s. For tasks' lengths and for tool calls, the "
        "90th percentile is {tail:g} times the median. A step trains for {train_s:g} s and loads "
        "its weights in {update_s:g} s. A checkpoint takes {checkpoint_s:g} s, every "
        "{checkpoint_every} steps. The {kills} kills are {kill_every_s:g} s apart on average. "
        "**The run divides all of these seconds by {speedup:g}.**",
        setup,
    )
    kills = [
        (
            one.name,
            one.killed.mean("kills"),
            percent(one.killed.wasted("needed_tool_s", "tool_s")),
            percent(one.killed.share("long_started_over", "long")),
        )
        for one in each
    ]
    kill_columns = ("With kills", "Kills", "Tool time wasted", "Long rollouts started over")
    return {
        "summary": _summary(setup, each),
        "sizes": sizes,
        "headline": _headlines(each, HEADLINES),
        "kills": grid(kill_columns, kills),
        "rare": _rare_crashes(each, setup["speedup"]),
        "costs": _costs(each),
    }


def _rare_crashes(each: Iterable[Outcome], speedup: float) -> str:
    """Spread what one kill has cost over a job that runs at real speed and seldom crashes."""
    between_s = RARE_CRASH_H * 3600
    rows = []
    for one in each:
        if kills := one.killed.mean("kills"):
            lost_s = (one.killed.time_s - one.calm.time_s) * speedup / kills
            lost_tokens = (one.killed.mean("tokens") - one.calm.mean("tokens")) / kills
            tokens = one.calm.mean("tokens") / (one.calm.time_s * speedup) * between_s
            shares = (f"{lost_s / between_s:.1%}", f"{lost_tokens / tokens:.2%}")
            rows.append((one.name, seconds(lost_s), *shares))
    rate = f"one crash in {RARE_CRASH_H} h"
    return grid(("At real speed", "A kill costs", f"Time added by {rate}", "Tokens added"), rows)


def _costs(each: Iterable[Outcome]) -> str:
    rows = [
        (
            one.name,
            seconds(one.calm.mean("start_s")),
            seconds(one.calm.mean("cpu_s")),
            f"{one.calm.mean('memory_mb'):.0f} MB",
            f"{one.calm.mean('disk_mb'):.2f} MB",
        )
        for one in each
    ]
    return grid(("Without kills", "First model call after", "CPU", "Memory", "Disk"), rows)


def _evaluation(setup: Row, rows: Sequence[Row]) -> dict[str, str]:
    sizes = _paragraph(
        "{tasks} tasks play at once. Each makes {turns} model calls of {call_s:g} s on average. "
        "The rival is inspect_ai {inspect-ai}.",
        setup,
    )
    each = outcomes(rows)
    return {"evaluation": f"{sizes}\n\n{_headlines(each, (WASTED, TIME))}\n\n{_costs(each)}"}


def _gateways(setup: Row, rows: Sequence[Row]) -> dict[str, str]:
    sizes = _paragraph(
        "{rollouts} rollouts make {calls} measured calls each, which take {call_s:g} s on average. "
        "The rivals are agentlightning {agentlightning} and rllm-model-gateway "
        "{rllm-model-gateway}. Memory and disk are those of the longest prompts.",
        setup,
    )
    by_name: dict[str, list[Row]] = {}
    for row in rows:
        by_name.setdefault(row["contender"], []).append(row)
    prompts = dict.fromkeys(f"CPU a call, {row['prompt_tokens']:,} tokens" for row in rows)
    lines = [
        (
            name,
            *(f"{cell(1000.0 * row['call_cpu_s'])} ms" for row in own),
            seconds(Runs(own).mean("start_s")),
            f"{own[-1]['memory_mb']:.0f} MB",
            f"{own[-1]['disk_mb']:.1f} MB",
        )
        for name, own in by_name.items()
    ]
    columns = ("Captured by", *prompts, "First model call after", "Memory", "Disk")
    return {"gateways": f"{sizes}\n\n{grid(columns, lines)}"}


def _paragraph(template: str, setup: Row) -> str:
    return textwrap.fill(template.format_map(setup), PAGE_COLUMNS, break_on_hyphens=False)
