"""`quiesce rollout ROOT ID`: show one rollout as a conversation."""

from __future__ import annotations

import argparse
import re
from itertools import islice
from typing import TYPE_CHECKING

from attrs import evolve

from quiesce.cli.command import MAX_LINES, print_json, print_lines, write_private
from quiesce.cli.finding import StoredHistory, add_source, find_run
from quiesce.query.locations import OK, USAGE, Failed, path_of

if TYPE_CHECKING:
    from quiesce.participants.histories.conversation import Conversation

END_TURNS = 5  # shown at each end of a long rollout
NO_END = 10**9


def _turns(text: str) -> list[range]:
    """Parse --turns, such as `1,5-7`. It also accepts `10..20`, as `quiesce rollouts` does."""
    ranges = []
    for part in text.replace("..", "-").split(","):
        found = re.fullmatch(r" *([0-9]{1,9}) *(- *([0-9]{1,9})? *)?", part)
        first = int(found[1]) if found else 0
        last = int(found[3] or NO_END) if found and found[2] else first
        if not 1 <= first <= last:
            examples = "7, 10-20, 190- or 1,5-7; the first turn is 1"
            raise argparse.ArgumentTypeError(
                f"{text!r} is not a choice of turns such as {examples}"
            )
        ranges.append(range(first, last + 1))
    return ranges


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce rollout` to its parser."""
    add_source(parser)
    parser.add_argument("id", help="a rollout id such as p7_g2, or p7_g2@1 for its run 1")
    parser.add_argument("--turns", type=_turns, metavar="10-20", help="only these turns")
    parser.add_argument(
        "--all", action="store_true", help="show every turn, and long texts in full"
    )
    parser.add_argument("--html", metavar="FILE", help="write the conversation as an HTML page")
    parser.add_argument(
        "--format", choices=["atif"], help="print the whole rollout in Harbor's trajectory format"
    )
    parser.add_argument(
        "--token-ids", action="store_true", help="add token ids and logprobs to --format atif"
    )


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce rollout`, and return its exit code."""
    # Imported here because they load httpx and the model server formats, which other commands do
    # not need.
    from quiesce.cli.context import JobRecords
    from quiesce.cli.masking import Masker
    from quiesce.cli.transcript import Screen, missing_calls_note, page, sections, summary
    from quiesce.util.logs import counted

    if args.format and (args.turns or args.html):
        raise Failed("--format atif prints the whole rollout. Remove --turns and --html.", USAGE)
    if args.token_ids and not args.format:
        raise Failed("--token-ids needs --format atif.", USAGE)
    file = None if args.html is None else path_of(args.html)
    found = find_run(args, args.id, with_rows=args.token_ids)
    masker = Masker(args.root)
    found = evolve(found, reason=masker.value(found.reason))
    readable = masker.conversation(found.history)
    if note := missing_calls_note(found):
        readable["notes"] = [note]
    name, count = readable["rollout_id"], len(readable["turns"])
    if args.format:
        _print_atif(found, readable, with_tokens=args.token_ids)
        return OK
    wanted = args.turns or [range(NO_END)]
    turns = [number for number in range(1, count + 1) if any(number in some for some in wanted)]
    if args.turns and not turns:
        raise Failed(
            f"--turns selects no turn of {name}, which has {counted(count, 'turn')}", USAGE
        )
    context = JobRecords(args.root).context_of(found)
    head = summary(found, readable, context)
    chosen = set(turns)
    if file is not None:
        write_private(file, page(name, head, list(sections(readable, chosen))))
    if args.json:
        facts = {
            "state": found.state,
            "source": found.source,
            "versions": list(found.versions),
            **context.facts(),
            **readable,
        }
        print_json(
            facts | {"turns": [turn for turn in readable["turns"] if turn["turn"] in chosen]}
        )
    elif file is not None:
        print_lines([f"wrote {counted(len(turns), 'turn')} of {name} to {file}"])
    else:
        if not (args.all or args.turns) and count > 3 * END_TURNS:
            chosen = {*turns[:END_TURNS], *turns[-END_TURNS:]}
        screen = Screen(in_full=args.all)
        lines = screen.lines(name, head, list(sections(readable, chosen)), gaps=not args.turns)
        while some := list(islice(lines, MAX_LINES)):
            print_lines(some)
    return OK


def _print_atif(found: StoredHistory, readable: Conversation, *, with_tokens: bool) -> None:
    from quiesce.participants.histories.atif import token_metrics, trajectory

    name = readable["rollout_id"]
    if not readable["turns"]:
        raise Failed(" ".join([f"{name} has no turn to export.", *readable["notes"]]))
    captured = token_metrics(found.history) if with_tokens else {}
    if with_tokens and not captured:
        raise Failed(f"{name} has no captured tokens. Leave out --token-ids.")
    print_json(trajectory(readable, found.history.agent or "agent", found.reward, captured))
