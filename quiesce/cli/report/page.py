"""Lays out a report as one HTML file, which loads nothing and runs only its own script."""

from __future__ import annotations

import base64
import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from importlib import resources

from quiesce.cli import transcript
from quiesce.cli.report import charts
from quiesce.cli.report.charts import SIDES, Axis
from quiesce.cli.report.figures import (
    MEASURED,
    Difference,
    ReportFigures,
    Score,
    TaskSubset,
    is_unscored,
)
from quiesce.cli.report.folders import Folder, RolloutFigures
from quiesce.cli.report.markup import Content, Markup, render, tag
from quiesce.cli.report.table import MOST_ERROR_GROUPS, RolloutTable
from quiesce.jobs.reporting.scores import Samples, gives_rewards
from quiesce.models.apis.content import value_of
from quiesce.monitoring.restarts import describe_earlier, describe_redone
from quiesce.util.logs import counted

MOST_VALUES = 200  # of a field
MOST_LISTED = 5  # of the values that a score mixes
MOST_DIFFERING = 10
MOST_RESTARTS = 20
MOST_BARS = 11
NONE = "\N{EN DASH}"
MINUS = "\N{MINUS SIGN}"
NOT_RECORDED = tag("span", "not recorded", class_="dim")
ENDS = {
    "result": "Finished with a reward",
    "unscored": "Finished without a reward",
    "left_out": "Left out by the agent",
    "failed": "Failed",
    "resampled": "Failed, and started over",
    "agent_error": "The agent raised an error",
    "timeout": "Ran out of time",
    "max_turns": "Ran out of turns",
    "crash": "Crashed its worker or sandbox",
    "task_error": "The task could not be played",
    "bad_result": "Returned an invalid result",
    "lost": "Given up after outages",
}


def page(report: ReportFigures, most_conversations: int) -> str:
    """Return the report's HTML."""
    files = resources.files(__package__)
    style = (files / "page.css").read_text("utf-8")
    script = (files / "page.js").read_text("utf-8")
    # Conversation pages inherit this policy, so it allows their style too.
    policy = (
        f"default-src 'none'; style-src {_hash(style)} {_hash(transcript.STYLE)}; "
        f"script-src {_hash(script)}; base-uri 'none'; form-action 'none'"
    )
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", http_equiv="Content-Security-Policy", content=policy),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", " and ".join(report.names), " · quiesce report"),
        tag("style", Markup(style)),
    )
    table = RolloutTable(report, most_conversations)
    main = tag(
        "main",
        _heading(report),
        _headline(report),
        [tag("p", notice, class_="notice") for notice in report.notices()],
        _differing(report, table),
        _section("What was measured", _measured(report)),
        _rewards(report),
        tag(
            "div",
            _section("Distribution of rewards", _distribution(report)),
            _section("How rollouts ended", _ends(report)),
            class_="columns",
        ),
        _errors(report, table),
        _section("Crashes and restarts", _restarts(report)),
        _section("Rollouts", _rollouts(report, table)),
    )
    body = tag("body", main, _viewer(), table.elements(), tag("script", Markup(script)))
    return f"<!doctype html>\n{render(tag('html', head, body, lang='en'))}\n"


def _hash(source: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()}'"


# -- building blocks -----------------------------------------------------------------------------


def _section(title: Content, *content: Content) -> Markup:
    return tag("section", tag("h2", title), content)


def _note(*content: Content) -> Markup:
    return tag("p", content, class_="note")


def _table(head: Iterable[Markup] | None, rows: Iterable[Content], kind: str) -> Markup:
    header = None if head is None else tag("thead", tag("tr", head))
    body = tag("tbody", (tag("tr", row) for row in rows))
    return tag("div", tag("table", header, body, class_=kind), class_="scroll")


def _badge(report: ReportFigures, side: int) -> Markup | None:
    """Return the letter that stands for a folder, unless there is only one."""
    letter = SIDES[side]
    return tag("b", letter.upper(), class_=f"badge {letter}") if report.difference else None


def _side_by_side(report: ReportFigures, columns: Sequence[Mapping[str, Content]]) -> Markup:
    """Return a table with a row for each label, and a column for each folder."""
    names = [tag("th", _badge(report, side), name) for side, name in enumerate(report.names)]
    rows = (
        [tag("th", label), *(tag("td", column.get(label, NONE)) for column in columns)]
        for label in dict.fromkeys(label for column in columns for label in column)
    )
    return _table([tag("th"), *names] if report.difference else None, rows, "facts")


def _estimate(figure: Score | Difference, *, in_table: bool = False) -> Content:
    """Format a mean and its error as a run's summary does, or else with aligned decimals."""
    if figure.mean is None:
        return NONE
    is_aligned = in_table and (figure.mean == 0 or 0.001 <= abs(figure.mean) < 1e6)
    sign = "+" if isinstance(figure, Difference) and figure.mean else ""
    mean = format(figure.mean, sign + (".3f" if is_aligned else ".4g"))
    error = None if figure.error is None else format(figure.error, ".3f" if is_aligned else ".2g")
    return [mean.replace("-", MINUS), error and tag("span", f" ± {error}", class_="dim")]


def _count(count: int, kind: str = "", label: str | None = None) -> Markup:
    """Return a cell with a number. A phone shows the label beside it, in place of a heading."""
    return tag("td", f"{count:,}", class_=f"number {kind if count else 'dim'}", data_label=label)


# -- the sections --------------------------------------------------------------------------------


def _heading(report: ReportFigures) -> Markup:
    written = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    title = [tag("bdi", name) for name in report.names]
    if report.difference:
        title.insert(1, tag("span", " and ", class_="dim"))
    return tag("header", tag("p", f"quiesce report · {written}", class_="dim"), tag("h1", title))


def _headline(report: ReportFigures) -> Markup:
    title = "Mean reward of all steps" if report.steps else "Mean reward"
    cards = [
        _score_card([_badge(report, side), name if report.difference else title], score)
        for side, (name, score) in enumerate(zip(report.names, report.scores, strict=True))
    ]
    explanation = (
        "± is one standard error over tasks. Every sample counts, except for outages and those "
        "that the agent has left out."
    )
    if difference := report.difference:
        cards.append(_difference_card(difference))
        explanation = f"Mean rewards. {explanation} Tasks are paired by their contents."
    elif report.steps:
        last = report.steps[-1]
        cards.append(_score_card(f"Mean reward of step {last.label}", last.scores[0]))
    elif report.folders[0].settings and report.scores[0].passes:
        first, *others = _passes(report.scores[0])
        rule = f"A rollout passes with a reward of at least {report.folders[0].pass_reward:g}"
        cards.append(_card(*first.split(), ", ".join(others), rule))
    return tag("div", tag("div", cards, class_="cards"), _note(explanation))


def _card(title: Content, figure: Content, *lines: Content) -> Markup:
    details = (tag("p", line) for line in lines if line)
    return tag("div", tag("h2", title), tag("p", figure, class_="figure"), details, class_="card")


def _score_card(title: Content, score: Score) -> Markup:
    lines = [f"{label.capitalize()}: {text}" for label, text in score.details.items()]
    if score.verifier_errors:
        lines.append(f"Included: {counted(score.verifier_errors, 'failed verifier')}")
    return _card(
        title,
        _estimate(score),
        f"{counted(score.tasks, 'task')}, {counted(score.rollouts, 'rollout')}",
        ["Before the filter: ", _estimate(score.unfiltered)] if score.unfiltered else None,
        *lines,
    )


def _unfiltered(score: Score) -> Markup | None:
    if score.unfiltered is None:
        return None
    return tag("div", _estimate(score.unfiltered, in_table=True), " unfiltered", class_="dim")


def _difference_card(difference: Difference) -> Markup:
    only_first, only_second = difference.unpaired
    equal = difference.pairs - difference.higher - difference.lower
    return _card(
        f"Paired difference, B {MINUS} A",
        _estimate(difference),
        f"{counted(difference.pairs, 'paired task')}: B is higher in {difference.higher:,}, lower "
        f"in {difference.lower:,} and equal in {equal:,}",
        tag(
            "span",
            f"Without a partner: {only_first:,} in A, {only_second:,} in B",
            class_="bad" if only_first or only_second else None,
        ),
        f"Without a reward in A or B: {difference.unscored:,}" if difference.unscored else None,
    )


def _measured(report: ReportFigures) -> Markup:
    columns = [_setup(folder) for folder in report.folders]
    for facts, folder, score in zip(columns, report.folders, report.scores, strict=True):
        if report.difference and folder.settings and score.passes:  # No card has room for them.
            passes = ", ".join(_passes(score))
            facts["Passed"] = [passes, tag("div", f"reward ≥ {folder.pass_reward:g}", class_="dim")]
    return _side_by_side(report, columns)


def _passes(score: Score) -> list[str]:
    return [f"pass@{k}\N{NO-BREAK SPACE}{share:.3f}" for k, share in score.passes.items()]


def _setup(folder: Folder) -> dict[str, Content]:
    """Describe a folder. URLs, commands and variables are left out, because they may hold keys."""
    facts = {label: _values(folder, column) for column, label in MEASURED.items()}
    if settings := folder.settings:
        facts["Agent"] = folder.shortened(settings.agent or "a command in a sandbox")
        facts["Samples of each task"] = f"{settings.samples:,}"
        if settings.timeout_s:
            facts["Time limit"] = f"{settings.timeout_s:g} s"
        if settings.max_turns:
            facts["Turn limit"] = f"{settings.max_turns:,}"
    else:
        del facts[MEASURED["agent_digest"]]  # A job records none.
    results = [rollout.result for task in folder.tasks for rollout in task.rollouts]
    facts["Turns"] = f"{sum(result.turns for result in results):,}"
    tokens = {
        "prompt": sum(result.prompt_tokens for result in results),
        "generated": sum(result.generated_tokens for result in results),
    }
    listed = ", ".join(f"{count:,} {kind}" for kind, count in tokens.items() if count)
    facts["Tokens"] = listed or NOT_RECORDED
    return facts


def _values(folder: Folder, column: str) -> Content:
    """List the models, samplings or digests of a folder, with counts if there are several."""
    counts = folder.measured.get(column) or Counter()
    lines = []
    for value, rollouts in counts.most_common(MOST_LISTED):
        text = value or "not recorded"
        if column == "sampling" and isinstance(parameters := value_of(value), dict):
            pairs = (f"{key} {json.dumps(number)}" for key, number in parameters.items())
            text = ", ".join(pairs) or "the server's defaults"
        count = tag("span", f" {counted(rollouts, 'rollout')}", class_="mixed")
        lines.append(
            tag(
                "div",
                tag("bdi", folder.shortened(text)),
                count if counts.keys() - {value} else None,
            )
        )
    if len(counts) > MOST_LISTED:
        lines.append(tag("div", f"and {len(counts) - MOST_LISTED:,} more", class_="mixed"))
    return lines or NOT_RECORDED


def _rewards(report: ReportFigures) -> Iterator[Markup]:
    tables = [report.steps, report.evaluations, *report.by_field.values()]
    axis = Axis.of_scores(score for parts in tables for part in parts for score in part.scores)
    for title, heading, parts in (
        ("Reward by step", "Step", report.steps),
        ("Evaluations", "After step", report.evaluations),
    ):
        if parts:
            yield _section(title, _curves(parts, title), _scores(report, heading, parts, axis))
    for name, parts in report.by_field.items():
        largest = sorted(parts, key=lambda part: -sum(map(len, part.tasks)))[:MOST_VALUES]
        chosen = set(map(id, largest))
        note = f"Only the {MOST_VALUES} most common of {len(parts):,} values are shown."
        yield _section(
            ["Reward by ", tag("bdi", name)],
            _note(note) if len(parts) > MOST_VALUES else None,
            _scores(report, name, [part for part in parts if id(part) in chosen], axis),
        )


def _curves(parts: Sequence[TaskSubset], title: str) -> Markup | None:
    """Draw the parts as curves, unless several at one step show that they measure unlike things."""
    steps = [part.value for part in parts]
    if not 1 < len(set(steps)) == len(steps):
        return None
    sides = zip(*(part.scores for part in parts), strict=True)
    return charts.curves([list(zip(steps, scores, strict=True)) for scores in sides], title)


def _scores(report: ReportFigures, heading: str, parts: Sequence[TaskSubset], axis: Axis) -> Markup:
    """Return a table with a row for each part of each folder."""
    counts = ("Tasks", "Rollouts", "Failed", "Unscored")
    head = [
        tag("th", heading),
        tag("th", "Mean reward"),
        tag("th", charts.scale(axis), class_="plot"),
        *(tag("th", label, class_="number") for label in counts),
    ]
    if report.difference:
        head.append(tag("th", f"B {MINUS} A", class_="number"))
    groups = []
    for part in parts:
        rows: list[list[Content]] = [
            [
                tag(
                    "td",
                    _badge(report, side),
                    _estimate(score, in_table=True),
                    _unfiltered(score),
                    class_="mean",
                ),
                tag("td", charts.whisker(score, axis, SIDES[side]), class_="plot"),
                _count(score.tasks, label="task" if score.tasks == 1 else "tasks"),
                _count(score.rollouts + score.resampled),
                _count(score.failed + score.resampled, "bad", "failed"),
                _count(score.unscored, "bad", "unscored"),
            ]
            for side, score in enumerate(part.scores)
        ]
        label = report.folders[0].shortened(part.label)
        rows[0].insert(0, tag("th", label, rowspan=len(rows), data_heading=heading))
        if difference := part.difference():
            pairs = tag("small", counted(difference.pairs, "pair"), class_="dim")
            estimate = _estimate(difference, in_table=True)
            rows[0].append(tag("td", estimate, pairs, rowspan=2, class_="number difference"))
        groups.append(tag("tbody", (tag("tr", row) for row in rows)))
    table = tag("table", tag("thead", tag("tr", head)), groups, class_="scores")
    return tag("div", table, class_="scroll")


def _shares(report: ReportFigures, counts: Sequence[Counter[str]], labels: Iterable[str]) -> Markup:
    """Return a table of bars, with each label's share of each folder's rollouts."""
    rows = []
    for label in labels:
        for side, some in enumerate(counts):
            share = some[label] / (some.total() or 1)
            bar = tag("div", _badge(report, side), charts.bar(share, SIDES[side]))
            rows.append(
                [
                    tag("th", label, rowspan=len(counts)) if side == 0 else None,
                    tag("td", bar, class_="plot"),
                    _count(some[label]),
                    tag("td", f"{share:.1%}", class_="number dim"),
                ]
            )
    return _table(None, rows, "shares") if rows else _note("There are none yet.")


def _distribution(report: ReportFigures) -> Markup:
    rewards = []
    for folder in report.folders:
        samples = Samples.of(result for task in folder.tasks for result in task.results)
        is_scored = gives_rewards(len(samples.survivors), samples.unscored)
        rewards.append(Counter(samples.rewards(report.failed_reward) if is_scored else ()))
    values = sorted({reward for counts in rewards for reward in counts})
    labels = {value: f"{value:g}" for value in values}
    if len(values) > MOST_BARS:
        labels = charts.ranges(values)
    counts = [Counter[str]() for _ in rewards]
    for by_label, by_reward in zip(counts, rewards, strict=True):
        for reward, count in by_reward.items():
            by_label[labels[reward]] += count
    return _shares(report, counts, dict.fromkeys(labels.values()))


def _ends(report: ReportFigures) -> Markup:
    counts = []
    for folder in report.folders:
        results = [result for task in folder.tasks for result in task.results]
        ends = ["unscored" if is_unscored(result) else result.end for result in results]
        ends += ["resampled"] * sum(result.resampled for result in results)
        counts.append(Counter(ENDS.get(end, end.replace("_", " ").capitalize()) for end in ends))
    return _shares(report, counts, dict(sum(counts, Counter[str]()).most_common()))


def _opener(text: str, table: RolloutTable, *rollouts: RolloutFigures) -> Markup | None:
    """Return a button that opens these conversations, if the page has them."""
    if not all(map(table.can_open, rollouts)):
        return None
    rows = ",".join(str(table.row_number(rollout)) for rollout in rollouts)
    return tag("button", text, class_="link", data_open=rows)


def _lister(text: str, filters: str) -> Markup:
    """Return a button that turns on these filters of page.js in the list of rollouts."""
    return tag("button", text, class_="link", data_filters=filters)


def _differing(report: ReportFigures, table: RolloutTable) -> Markup | None:
    if not report.differing:
        return None
    head = [tag("th", "Task")]
    head += [tag("th", label, class_="number") for label in ("A", "B", f"B {MINUS} A", "")]
    rows = []
    for task in report.differing[:MOST_DIFFERING]:
        numbers = [*(f"{mean:.4g}" for mean in task.means), f"{task.difference:+.4g}"]
        ids = " and ".join(rollout.result.id for rollout in task.rollouts)
        rows.append(
            [
                tag("td", table.label_of(task.task), dir="auto"),
                *(tag("td", number.replace("-", MINUS), class_="number") for number in numbers),
                tag("td", _opener("Compare", table, *task.rollouts) or ids, class_="number"),
            ]
        )
    count = len(report.differing)
    note = f"These are the {MOST_DIFFERING} largest of {count:,}. " * (count > MOST_DIFFERING)
    return _section(
        "Tasks that differ",
        _table(head, rows, "leads differing"),
        _note(note, _lister("List all their rollouts", "differs")),
    )


def _errors(report: ReportFigures, table: RolloutTable) -> Markup | None:
    rows = []
    for number, group in enumerate(report.errors[:MOST_ERROR_GROUPS]):
        first, *others = group.messages
        facts = [
            f"at {group.place}" if group.place else "",
            f"with {counted(len(others), 'other message')}" if others else "",
            "in evaluations" if group.is_evaluation else "",
        ]
        where = tag("div", ", ".join(filter(None, facts)), class_="dim")
        links = [
            _opener("Example", table, group.rollouts[0]),
            " ",
            _lister("List", f"error{number}"),
        ]
        rows.append(
            [
                _count(len(group.rollouts)),
                tag("td", _badge(report, group.side), tag("code", first), where),
                tag("td", links, class_="number"),
            ]
        )
    more = f"Only the {MOST_ERROR_GROUPS} most common of {len(report.errors):,} errors are shown."
    note = _note(more) if len(report.errors) > MOST_ERROR_GROUPS else None
    return _section("Errors", note, _table(None, rows, "leads errors")) if rows else None


def _restarts(report: ReportFigures) -> Content:
    rows = []
    for side, folder in enumerate(report.folders):
        restarts = folder.records.restarts
        texts = []
        if earlier := restarts[:-MOST_RESTARTS]:
            texts.append(("Earlier", describe_earlier(earlier)))
        for restart in restarts[-MOST_RESTARTS:]:
            steps = folder.steps_of_repeats(restart)
            where = ", ".join(f"{calls:,} in {step}" for step, calls in steps.items())
            text = restart.describe() + (f" Of the repeated calls: {where}." if where else "")
            texts.append((restart.title, text))
        if redone := describe_redone(folder.costs, restarts):
            texts.append(("Also redone" if restarts else "Redone", redone))
        rows += [[tag("th", _badge(report, side), label), tag("td", text)] for label, text in texts]
    if not rows:
        return _note("No restart and no redone work are recorded.")
    note = _note(
        "A kept turn was generated before the restart, and not again. A repeated call was in "
        "flight, or its reply was lost. ",
        _lister("List those rollouts", "restarted"),
    )
    has_restarts = any(folder.records.restarts for folder in report.folders)
    return [_table(None, rows, "facts restarts"), note if has_restarts else None]


def _rollouts(report: ReportFigures, table: RolloutTable) -> Iterator[Markup]:
    if len(table.rows) < table.total:
        yield _note(
            f"Only the first {len(table.rows):,} of {table.total:,} rollouts are listed. The "
            "figures above cover all of them."
        )
    if len(table.conversations) < table.total:
        yield _note(
            f"This page holds the conversations of only {len(table.conversations):,} of "
            f"{table.total:,} rollouts. For another one, run ",
            tag("code", "quiesce rollout FOLDER ID"),
            ".",
        )
    yield tag("noscript", _note("The list of rollouts needs JavaScript."))
    if cut := sum(folder.cut_tasks for folder in report.folders):
        yield _note(f"In {counted(cut, 'task')}, the search has only the start of each field.")
    hint = "Search ids, tasks, ends and errors"
    search = tag("input", type="search", id="search", placeholder=hint, aria_label=hint)
    yield tag("div", search, class_="controls")
    yield tag("div", id="filters", role="group", aria_label="Filters")
    yield tag("div", tag("table", tag("thead"), tag("tbody"), id="rollouts"), class_="scroll")
    yield tag(
        "div",
        tag("span", id="position", class_="dim", role="status"),
        tag("button", "Previous", id="previous"),
        tag("button", "Next", id="next"),
        class_="controls",
    )


def _viewer() -> Markup:
    close = tag(
        "div",
        tag("span", id="opened", dir="auto"),
        tag("button", "Close", id="close"),
        class_="controls",
    )
    return tag("dialog", close, tag("div", id="panes"), id="viewer", aria_label="Conversation")
