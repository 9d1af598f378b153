"""Compares a job with its reference, by what the user, the models and the tool have seen."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise, zip_longest

from tests.simulation.jobs import faults
from tests.simulation.jobs.execution import RESTART_S, Execution
from tests.simulation.jobs.programs import FORKED_TASK, PUSH_S, TRAIN_S, Sample
from tests.simulation.jobs.provider import Completion
from tests.simulation.model import MODEL_S

AT_RISK_S = 3.0  # A kill may lose the replies of this long before it.
OVERHEAD_SHARE = 0.05
SLACK_S = 2.0
RECOVERY_S = 5.0
FORKED = f"{FORKED_TASK}.0"
JUDGE_TOKENS = "wrong tokens: the judge's"

Failures = Iterator[tuple[str, object]]


async def check(job: Execution, plain: Execution) -> None:
    story = job.machine.story
    story.counts["samples compared"] += len(job.record.received)
    expected = {sample.name: sample for sample in plain.record.final()}
    wrong = []
    for sample in job.record.received:
        # A fork inherits whatever is wrong with its parent, which has been checked before it.
        if not (wrong and sample.name.startswith("fork")):
            wrong += _result(sample, expected[sample.name])
    failures = [*wrong, *(it for sample in job.record.received for it in _tokens(sample, job))]
    names = sorted(sample.name for sample in job.record.final())
    if len(set(names)) < len(names):
        failures.append(("samples are repeated", names))
    elif job.took_s is not None and names != sorted(expected):
        failures.append(("samples are missing", names))
    # A rollout that takes another path also sends other requests, and takes another time.
    elif job.took_s is not None and not wrong:
        failures += [*_requests(job, plain), *_repeats(job, plain), *_speed(job, plain)]
    for kind, detail in failures:
        story.fail(kind, detail)


def _result(sample: Sample, expected: Sample) -> Failures:
    """Name the first thing that the agent saw differently, so that each cause has its own kind."""
    detail = f"{sample.name} has {sample.result}, not {expected.result}"
    if {**sample.task, "generation": 0} != {**expected.task, "generation": 0}:
        yield "wrong task", sample.name
    elif sample.result is None or expected.result is None:
        if sample.result != expected.result:
            yield f"wrong result: {'a hidden' if sample.result else 'a needless'} failure", detail
    elif sample.result["seen"] != expected.result["seen"]:
        pairs = zip_longest(sample.result["seen"], expected.result["seen"], fillvalue="end: ")
        source, _, seen = next(ours for ours, theirs in pairs if ours != theirs).partition(": ")
        yield f"wrong result: {source} {seen if seen[:1].isalpha() else 'output'}", detail
    elif sample.reward != expected.reward:
        yield "wrong reward", f"{sample.name} has {sample.reward}, not {expected.reward}"


def _tokens(sample: Sample, job: Execution) -> Failures:
    """Check that exactly the policy's replies to this rollout are trained on, in their contexts."""
    if sample.result is None:
        return
    completions = job.machine.provider.completions
    replies = [completions[it] for it in sample.result["reply_ids"] if it in completions]
    caller = FORKED if sample.name.startswith("fork") else sample.name
    if any(reply.caller != caller for reply in replies):
        yield "replies of another rollout", sample.name
    when = ": after a timeout" if "model: timeout" in sample.result["seen"] else ""
    verdicts = [it for it in completions.values() if it.model == "judge" and it.caller == caller]
    if sample.trajectories is None:
        counts = sum(len(it.prompt) for it in replies), sum(len(it.text) for it in replies)
        if sample.token_counts != counts:
            kind = (
                JUDGE_TOKENS if verdicts and sample.token_counts > counts else f"wrong tokens{when}"
            )
            yield kind, f"{sample.name} counts {sample.token_counts}, not {counts}"
        return
    sampled = [
        (reply.prompt + reply.text[: n + 1].encode(), reply.logprob, reply.versions)
        for reply in replies
        for n in range(len(reply.text))
    ]
    trained = [
        (bytes([*it.prompt_ids, *it.completion_ids[: n + 1]]), it.logprobs[n], {version})
        for it in sample.trajectories
        for n, version in enumerate(it.policy_versions)
        if it.mask[n]
    ]
    if of_judge := {it.logprob for it in verdicts} & {logprob for _, logprob, _ in trained}:
        yield JUDGE_TOKENS, sample.name
        trained = [token for token in trained if token[1] not in of_judge]
    for column, name in enumerate(("tokens", "logprobs", "versions")):
        ours, theirs = ([token[column] for token in tokens] for tokens in (trained, sampled))
        if ours != theirs:
            yield f"wrong {name}{when}", f"{sample.name} has {ours}, not {theirs}"
            break
    setup = job.machine.case.setup
    oldest = (sample.step or 0) - 1 - (setup.max_staleness if setup.entry == "stream" else 0)
    if any(min(reply.versions) < oldest for reply in replies):
        yield "stale tokens", f"{sample.name} in step {sample.step}"


def _requests(job: Execution, plain: Execution) -> Failures:
    if others := _by_request(job).keys() ^ _by_request(plain).keys():
        yield "other requests: model", min(others)
    ours, theirs = (Counter(map(json.dumps, it.machine.commands())) for it in (job, plain))
    if others := ours.keys() ^ theirs.keys():
        yield "other requests: tool", min(others)
    elif (repeated := ours - theirs) and all(it.kind not in faults.KILLS for it in job.faults):
        yield "repeated work: tool", min(repeated)


def _repeats(job: Execution, plain: Execution) -> Failures:
    """Check that a reply is generated again only if a kill or an abort has just hit it."""
    windows_s = [(it.began_s, it.ended_s) for it in job.faults if it.kind in faults.KILLS]
    if job.machine.case.setup.generations == "abort":
        windows_s += job.record.updates_s
    # Nothing is saved while a process is blocked, or during a weight update.
    gaps_s = [(it.began_s, it.ended_s) for it in job.faults if it.kind.startswith("block")]
    gaps_s += [(start_s, end_s + PUSH_S) for start_s, end_s in job.record.updates_s]
    for gap_start_s, gap_end_s in sorted(gaps_s, reverse=True):
        windows_s += [
            (gap_start_s, end_s)
            for start_s, end_s in windows_s
            if gap_start_s <= start_s <= gap_end_s + 1
        ]

    def was_interrupted(reply: Completion, again: Completion) -> bool:
        last_s = min(reply.ended_s + AT_RISK_S, again.began_s)
        return any(start_s <= last_s and reply.began_s < end_s + 1 for start_s, end_s in windows_s)

    expected = _by_request(plain)
    for request, replies in _by_request(job).items():
        lost = [reply for reply, again in pairwise(replies) if not was_interrupted(reply, again)]
        if lost and len(lost) >= len(expected[request]):
            # A fork sends the requests of its parent, so the two cannot be told apart.
            caller = lost[0].caller
            is_extra = caller.startswith("test") or (
                caller == FORKED and "fork" in job.record.extras
            )
            if is_extra and job.record.outdated_extras:
                continue
            kind = f"repeated work: {'extras' if is_extra else 'model'}"
            yield kind, f"{lost[-1].prompt} was answered at {lost[-1].ended_s}"


def _speed(job: Execution, plain: Execution) -> Failures:
    setup = job.machine.case.setup
    allowed_s = plain.took_s * (1 + OVERHEAD_SHARE) + SLACK_S + setup.queued_calls * MODEL_S
    if setup.entry == "stream" or setup.evaluates:
        # An update waits for the generations in flight, and holds back the next ones.
        allowed_s += len(job.record.updates_s) * (MODEL_S + PUSH_S)
    allowed_s += job.record.outdated_extras * plain.took_s
    for fault in job.faults:
        # Retries back off, so they may notice the end of a fault only after as long again.
        allowed_s += 2 * max(0, min(fault.ended_s, job.took_s) - fault.began_s) + RECOVERY_S
        if fault.kind in faults.KILLS:
            commands = setup.turns + 1 if setup.tool == "replay" else 1
            allowed_s += RESTART_S + AT_RISK_S + MODEL_S + commands * setup.longest_tool_s
            allowed_s += setup.checkpoint_every * (TRAIN_S + PUSH_S)
    if job.took_s > allowed_s:
        yield "slow job", f"{job.took_s:.0f} s, not {plain.took_s:.0f} s to {allowed_s:.0f} s"
    for requested_s, began_s in job.record.updates_s:
        is_calm = all(fault.began_s > began_s for fault in job.faults)
        if is_calm and began_s - requested_s > MODEL_S + SLACK_S:
            yield "slow update", f"It waited from {requested_s:.0f} s to {began_s:.0f} s."


def _by_request(execution: Execution) -> dict[str, list[Completion]]:
    replies = defaultdict(list)
    for reply in execution.machine.provider.completions.values():
        replies[reply.request].append(reply)
    return replies
