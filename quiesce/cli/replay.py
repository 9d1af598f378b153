"""`quiesce replay`: run saved histories through the current agent code, without model or tools."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import sys
import textwrap
import unicodedata
from collections import Counter
from collections.abc import Iterator, Mapping
from difflib import SequenceMatcher
from fnmatch import fnmatchcase
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any

from attrs import asdict, define, field

from quiesce.checks.differences import first_difference
from quiesce.checks.replay_check import verdict as outcomes
from quiesce.checks.replay_check.verdict import SKIPPED, Act, Verdict, skipped
from quiesce.cli.command import duration_s, print_problem, print_result
from quiesce.cli.finding import add_source, search
from quiesce.query.locations import OK, REFUSED, USAGE, Failed
from quiesce.util.importing import import_object, missing_extra
from quiesce.util.logs import logger, plain

if TYPE_CHECKING:
    from quiesce.participants.histories.found import StoredHistory
    from quiesce.storage.journal.journal import Kind

PROGRESS_EVERY = 500  # rollouts
MAX_TIMEOUTS = 3  # a loop that hangs in one rollout may hang in thousands

CONTEXT_LINES, CHANGED_LINES = 2, 4
ROWS_OF_A_LINE = 3  # a longer line is trimmed around its first difference
COMPARED_LINES = 60
NARROWEST = 20  # the minimum width of each side, in columns
MORE = "..."

Pair = tuple[str, str]

SHOWN_FINDINGS, SHOWN_IDS, SHOWN_CHARS = 10, 5, 400
SUMMARY = {
    outcomes.GOES_ON: "would continue after a restore",
    outcomes.SAME_RESULT: "finished, with the same result",
    outcomes.DIVERGES: "diverged",
    outcomes.OTHER_RESULT: "finished, with another result",
    outcomes.RAISES: "raised an error",
    outcomes.UNREPEATABLE: "did what no journal can repeat",
    outcomes.TIMED_OUT: "timed out",
    SKIPPED: "skipped",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce replay` to its parser."""
    add_source(parser)
    parser.add_argument(
        "ids", nargs="*", metavar="ID", help="only these rollouts; a pattern such as 'p7_*' works"
    )
    parser.add_argument(
        "--loop",
        required=True,
        metavar="MODULE:NAME",
        help="the agent, as given to a Job, or its server; also path/to/file.py:NAME",
    )
    parser.add_argument("--agent", metavar="NAME", help="only the rollouts of this agent server")
    parser.add_argument(
        "--unfinished", action="store_true", help="only the rollouts that a restore would continue"
    )
    parser.add_argument(
        "--timeout",
        type=duration_s,
        default=30.0,
        metavar="TIME",
        help="give up on a rollout after this long (default: 30s)",
    )
    parser.add_argument("--all", action="store_true", help="show every cause, and every rollout")


def execute(arguments: argparse.Namespace) -> int:
    """Run `quiesce replay`, and return its exit code."""
    try:
        # `check` is imported here so that a missing extra is reported before any work.
        from quiesce.checks.replay_check import check, containment  # noqa: F401
        from quiesce.cli.masking import Masker
        from quiesce.replay.temporary_files import in_place_of
    except ModuleNotFoundError as error:
        raise Failed(str(missing_extra("quiesce replay", "server", error)), USAGE) from None
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        with _redirect_loop_output(), in_place_of(_job_folder(arguments.root)):
            report = runner.run(_replay_all(arguments, _import_agents(arguments.loop)))
        width = shutil.get_terminal_size((100, 24)).columns
        masker = Masker(arguments.root)
        lines = report.lines(arguments.loop, width, every=arguments.all)
        print_result(arguments, masker.value(report.facts()), map(masker.text, lines))
        if not report.replayed:
            raise Failed(f"nothing was replayed, so {arguments.loop} was not checked")
        code = REFUSED if report.findings else OK
        if containment.is_any_still_running():
            os._exit(code)
        return code


def _import_agents(name: str) -> dict[Kind, Any]:
    """Import what --loop names, and return the agent for each kind of rollout. Raises `Failed`."""
    from quiesce.checks.replay_check.check import kinds_played_by
    from quiesce.integrations.verifiers import VerifiersAgent
    from quiesce.jobs.agents import CommandAgent, TerminalAgent, loop_of
    from quiesce.jobs.programs import program_options
    from quiesce.replay.patches.clocks import install_clocks
    from quiesce.sandboxes.backends.port import SandboxError
    from quiesce.sandboxes.program.server import ProgramServer

    install_clocks()
    try:
        found = import_object(name)
        if isinstance(found, VerifiersAgent):
            # Its loop would only read the saved episode back, and so pass after any change.
            raise Failed(
                f"Cannot check {name}, because a verifiers episode cannot be replayed without its "
                "tools. If your change alters a rollout's requests, a restore keeps its replies "
                "up to the first difference.",
                USAGE,
            )
        if isinstance(found, TerminalAgent):
            found = loop_of(found)
        elif isinstance(found, CommandAgent):
            servers, options = {"policy": "http://policy.invalid"}, program_options(found)
            found = ProgramServer("agent", servers=servers, root=".", token=None, **options)
    except (ValueError, SandboxError) as error:
        raise Failed(str(error), USAGE) from None
    try:
        agents = dict.fromkeys(kinds_played_by(found), found)
    except TypeError as error:
        raise Failed(f"{name}: {error}", USAGE) from None
    if agents.keys() == {"local"}:
        agents["loop"] = loop_of(found)  # a callable of only the task, as `Job` accepts
    return agents


async def _replay_all(arguments: argparse.Namespace, agents: Mapping[Kind, Any]) -> ReplayReport:
    """Replay each selected rollout through the agent loop, and return the report."""
    from quiesce.checks.replay_check.check import replay

    report = ReplayReport()
    for found in _selected(arguments):
        why = _skip_reason(found)
        if why is None and report.counts["timed_out"] >= MAX_TIMEOUTS:
            why = f"{MAX_TIMEOUTS} others timed out", "Fix the loop, or raise --timeout."
        if why is None:
            agent = agents.get(found.kind) or agents.get("loop") or next(iter(agents.values()))
            verdict = await replay(found.history, agent, limit_s=arguments.timeout)
        else:
            verdict = skipped(found.history, *why)
        report.add(verdict, finished=found.history.finished)
        if report.counts.total() % PROGRESS_EVERY == 0 and sys.stderr.isatty():
            print_problem("replay", f"{report.counts.total():,} rollouts so far")
    return report


def _selected(arguments: argparse.Namespace) -> Iterator[StoredHistory]:
    """Yield the selected rollouts. Raises `Failed` if some exist but none match."""
    agents, any_selected = set[str](), False
    for found in _unfinished_then_finished(arguments):
        agent = found.history.agent or ""
        agents.add(agent)
        named = not arguments.ids or any(
            fnmatchcase(found.history.rollout_id, at) for at in arguments.ids
        )
        if named and arguments.agent in (None, agent):
            any_selected = True
            yield found
    known = ", ".join(sorted(agents - {""}))
    if agents and not any_selected:
        hint = f"its agents are: {known}" if arguments.agent and known else "see quiesce rollouts"
        raise Failed(f"no rollout matches the given ids or --agent; {hint}", USAGE)
    if arguments.agent is None and len(agents - {""}) > 1 and not arguments.ids:
        print_problem(
            "replay", f"these rollouts come from several agents ({known}); --agent selects one"
        )


def _unfinished_then_finished(arguments: argparse.Namespace) -> Iterator[StoredHistory]:
    """Yield the snapshot's unfinished rollouts and then, without --unfinished, the finished ones.

    A rollout may appear twice, because a restore continues it from the snapshot even if it has
    finished since.
    """
    stored = search(arguments)
    yield from (found for found in stored.saved if not found.history.finished)
    if not arguments.unfinished:
        yield from (found for found in stored.newest() if found.history.finished)


def _job_folder(source: str) -> Path:
    """Return the folder of the job whose root, snapshot or kept rollouts `source` names."""
    path = Path(source).absolute()
    return next((at for at in (path, *path.parents[:2]) if os.path.exists(at / "root.json")), path)


def _skip_reason(found: StoredHistory) -> tuple[str, str] | None:
    """Return a reason and advice if the rollout's state rules out a replay."""
    if found.state in ("starts_over", "dropped") and not found.history.finished:
        return "not continued by a restore, with any code", "quiesce show says why."
    return None


@contextlib.contextmanager
def _redirect_loop_output() -> Iterator[None]:
    """Send what the user's agent code prints to stderr, and silence the agent server's log.

    That log would only repeat the replay's report, once for each rollout.
    """
    log = logger("quiesce.gym.agent")
    disabled, log.disabled = log.disabled, True
    sys.stdout.flush()
    own = os.dup(1)
    os.dup2(2, 1)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            yield
    finally:
        sys.stdout.flush()
        os.dup2(own, 1)
        os.close(own)
        log.disabled = disabled


# -- recorded and replayed actions in two columns, around their first difference -------------------


def side_by_side(then: Act, now: Act, width: int) -> Iterator[str]:
    """Yield two columns of text: what the agent did when recorded (`then`) and in the replay.

    Rows that differ start with `>`.
    """
    side = max(NARROWEST, (width - len(">  | ")) // 2)
    for mark, pair in _pairs(then, now):
        yield from _rows(mark, pair, side, ROWS_OF_A_LINE if mark == ">" else 1)


def _pairs(then: Act, now: Act) -> Iterator[tuple[str, Pair]]:
    """Yield rows that compare the agent's recorded action (`then`) with its replayed one (`now`).

    A row is `(mark, (recorded, replayed))`. The mark is ">" if the texts differ, or else a space.
    """
    yield " ", ("then", "now")
    yield " " if then.what == now.what else ">", (then.what, now.what)
    old, new = then.body or "", now.body or ""
    if old == new:
        return
    if then.what == now.what and old and _column_lines(old) != _column_lines(new):
        yield from _excerpt(_column_lines(old), _column_lines(new))
    else:  # the bodies are unrelated, or differ only in formatting
        yield ">", (old, new)


def _column_lines(text: str) -> list[str]:
    """Split text into lines, pretty-printing it first if it is JSON."""
    with contextlib.suppress(ValueError, RecursionError):
        text = json.dumps(json.loads(text), indent=1, ensure_ascii=False)
    return text.split("\n")


def _excerpt(old: list[str], new: list[str]) -> Iterator[tuple[str, Pair]]:
    """Yield `(mark, (old line, new line))` around the first difference. ">" marks changed lines."""
    # Ignore trailing commas, because appending a member adds one to the line before it.
    bare = [[line.removesuffix(",") for line in lines] for lines in (old, new)]
    at, _, _ = first_difference(*bare) or (0, None, None)
    a, b = (lines[at : at + COMPARED_LINES] for lines in bare)
    _, _, old_lines, _, new_lines = SequenceMatcher(a=a, b=b).get_opcodes()[0]
    begin, old_end, new_end = max(0, at - CONTEXT_LINES), at + old_lines, at + new_lines
    changed = list(zip_longest(old[at:old_end], new[at:new_end], fillvalue=""))
    yield from ((" ", pair) for pair in zip(old[begin:at], new[begin:at], strict=True))
    yield from ((">", pair) for pair in changed[:CHANGED_LINES])
    if len(changed) > CHANGED_LINES:
        yield " ", (MORE * (old_lines > CHANGED_LINES), MORE * (new_lines > CHANGED_LINES))
    else:
        yield from ((" ", pair) for pair in zip(old[old_end:][:1], new[new_end:][:1], strict=False))


def _rows(mark: str, pair: Pair, side: int, most: int) -> Iterator[str]:
    """Yield a pair of texts as two columns of width `side`, in at most `most` rows.

    Each row starts with `mark`, which is ">" for texts that differ and otherwise a space.
    """
    same, _, _ = first_difference(*pair) or (0, None, None)
    skipped = same - side // 2 if same > side else 0
    texts = [MORE * bool(skipped) + plain(text[skipped:][: side * most + 1]) for text in pair]
    for left, right in zip_longest(
        *(_wrapped_column(text, side, most) for text in texts), fillvalue=""
    ):
        yield f"{mark} {left}{' ' * (side - _width(left))} | {right}".rstrip()


def _wrapped_column(text: str, side: int, most: int) -> list[str]:
    """Wrap text to `side` terminal columns, and truncate it after `most` rows."""
    rows = [""]
    for letter in text:
        if _width(rows[-1] + letter) > side:
            if len(rows) == most:
                rows[-1] = rows[-1][: -len(MORE)] + MORE
                break
            rows.append("")
        rows[-1] += letter
    return rows


def _width(text: str) -> int:
    """Return the number of terminal columns that the text takes."""
    wide = sum(unicodedata.east_asian_width(letter) in "WF" for letter in text)
    return len(text) + wide - sum(map(bool, map(unicodedata.combining, text)))


# -- the report, grouped by cause ------------------------------------------------------------------


@define
class Finding:
    """The rollouts whose replay had the same outcome and cause.

    Attributes:
        example: The only verdict that is retained in full, with its bodies.
        turns: The turns at which the cause occurred.
        going_back: How many of the rollouts `if_diverged="go_back"` could rewind.
        kept_turns: The total number of turns that those would keep.
        lost_turns: The total number of turns that those would lose.
    """

    example: Verdict
    rollouts: list[str] = field(factory=list)
    turns: set[int] = field(factory=set)
    going_back: int = 0
    kept_turns: int = 0
    lost_turns: int = 0

    def add(self, verdict: Verdict) -> None:
        """Add one rollout's replay result to this group of rollouts with the same problem."""
        self.rollouts.append(verdict.rollout_id)
        if verdict.hint and not self.example.hint:
            self.example = verdict
        if verdict.turn is not None:
            self.turns.add(verdict.turn)
        if verdict.kept_turns is not None:
            self.going_back += 1
            self.kept_turns += verdict.kept_turns
            self.lost_turns += verdict.turns - verdict.kept_turns


class ReplayReport:
    """Collects each rollout's replay result, and formats the results as JSON or text."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self._findings: dict[tuple[str, str], Finding] = {}
        self._rollouts: list[dict[str, Any]] = []

    def add(self, verdict: Verdict, *, finished: bool) -> None:
        """Count one rollout's replay result, and group it by cause unless it passed."""
        self.counts[verdict.outcome] += 1
        brief = ("rollout_id", "outcome", "cause", "turns", "call", "turn", "kept_turns")
        self._rollouts.append(
            {key: getattr(verdict, key) for key in brief} | {"finished": finished}
        )
        if not verdict:
            key = verdict.outcome, verdict.cause
            self._findings.setdefault(key, Finding(verdict)).add(verdict)

    @property
    def replayed(self) -> int:
        """The number of rollouts that were replayed rather than skipped."""
        return self.counts.total() - self.counts[SKIPPED]

    @property
    def findings(self) -> list[Finding]:
        """The problems that the replay found, each with its rollouts, most common first."""
        return self._sorted(skipped=False)

    def _sorted(self, *, skipped: bool) -> list[Finding]:
        """Return the groups of skipped rollouts, or of failed ones, largest first."""
        found = [f for f in self._findings.values() if (f.example.outcome == SKIPPED) == skipped]
        return sorted(found, key=lambda finding: -len(finding.rollouts))

    def facts(self) -> dict[str, Any]:
        """Return the report as the data that --json prints."""
        return {
            "replayed": self.replayed,
            "counts": {outcome: self.counts[outcome] for outcome in SUMMARY},
            "findings": [_finding_json(finding) for finding in self.findings],
            "skipped": [
                {"reason": f.example.cause, "hint": f.example.hint, "rollouts": f.rollouts}
                for f in self._sorted(skipped=True)
            ],
            "rollouts": self._rollouts,
        }

    def lines(self, loop: str, width: int, *, every: bool) -> Iterator[str]:
        """Yield the text report. With `every`, list all findings and all of their rollouts."""
        yield f"Replayed {_format_rollout_count(self.replayed)} through {loop}."
        for outcome, words in SUMMARY.items():
            if self.counts[outcome]:
                yield f"{self.counts[outcome]:>7,}  {words}"
        findings = self.findings
        shown = findings if every else findings[:SHOWN_FINDINGS]
        for finding in shown:
            yield ""
            yield from _finding_lines(finding, width, every)
        if more := len(findings) - len(shown):
            yield from ("", f"... and {more:,} rarer causes; --all shows them")
        for finding in self._sorted(skipped=True):
            yield ""
            head = (
                f"Skipped {_format_rollout_count(len(finding.rollouts))}: {finding.example.cause}"
            )
            yield from _wrapped(head, width, first="")
            yield from _wrapped(finding.example.hint, width)
            yield from _id_lines(finding, width, every) if every else ()


def _finding_json(finding: Finding) -> dict[str, Any]:
    """Return a group of rollouts with the same replay problem as JSON data."""
    example = finding.example
    return {
        "outcome": example.outcome,
        "cause": example.cause,
        "rollouts": finding.rollouts,
        "go_back": {
            "rollouts": finding.going_back,
            "kept_turns": finding.kept_turns,
            "lost_turns": finding.lost_turns,
        },
        "example": asdict(example),
    }


def _finding_lines(finding: Finding, width: int, every: bool) -> Iterator[str]:
    """Yield the text for one replay problem: its cause, its rollouts, an example and a hint."""
    example, turns = finding.example, finding.turns
    yield from _wrapped(
        f"{_format_rollout_count(len(finding.rollouts))}: {example.cause}", width, first=""
    )
    yield from _id_lines(finding, width, every)
    if len(turns) > 1:
        yield f"  Between turns {min(turns)} and {max(turns)}."
    if finding.going_back:
        yield from _wrapped(
            f'restore(if_diverged="go_back") would keep {finding.kept_turns:,} and lose '
            f"{finding.lost_turns:,} turns of the {finding.going_back:,} unfinished.",
            width,
        )
    where = f", at {example.where}" if example.where else ""
    yield from _wrapped(f"{example.rollout_id} {example.point}".rstrip() + f"{where}:", width)
    then, now = example.then, example.now
    if then is not None and now is not None:
        yield from (f"  {row}" for row in side_by_side(then, now, width - 2))
    if example.outcome == outcomes.DIVERGES and not (then and then.body and now and now.body):
        yield from _wrapped(example.detail[:SHOWN_CHARS], width)
    yield from _wrapped(example.hint, width)


def _id_lines(finding: Finding, width: int, every: bool) -> list[str]:
    """Return wrapped lines that list the affected rollout ids, all of them if `every` is set."""
    shown = finding.rollouts if every else finding.rollouts[:SHOWN_IDS]
    more = len(finding.rollouts) - len(shown)
    return _wrapped(", ".join(shown) + (f" and {more:,} more" if more else ""), width)


def _wrapped(text: str, width: int, first: str = "  ") -> list[str]:
    """Escape and wrap text into indented lines. `first` is the indent of the first line."""
    return textwrap.wrap(
        plain(text), width, initial_indent=first, subsequent_indent="  ",
        break_long_words=False, break_on_hyphens=False,
    )  # fmt: skip


def _format_rollout_count(count: int) -> str:
    """Format a count of rollouts, such as "1 rollout" or "3 rollouts"."""
    return "1 rollout" if count == 1 else f"{count:,} rollouts"
