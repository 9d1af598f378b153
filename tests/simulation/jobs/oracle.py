"""Compares a job with its reference, by what the user, the models and the tool have seen."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import zip_longest

from attrs import evolve

from tests.simulation.jobs import allowances, faults, sessions
from tests.simulation.jobs.cases import FORKED
from tests.simulation.jobs.execution import RESTART_S, Execution
from tests.simulation.jobs.losses import (
    AT_RISK_S,
    failed_in_outage,
    followed_refusal,
    is_explained,
    may_start_over,
    missed_tool_limit,
)
from tests.simulation.jobs.programs import PUSH_S, TRAIN_S, Record, Sample
from tests.simulation.jobs.provider import PROBE_S, Completion
from tests.simulation.jobs.user_code import OVERRUN_S
from tests.simulation.model import MODEL_S

OVERHEAD_SHARE = 0.05
SLACK_S = 2.0
RECOVERY_S = 5.0
JUDGE_TOKENS = "wrong tokens: the judge's"

Failures = Iterator[tuple[str, object]]


def check(job: Execution, reference: Callable[[Record], Execution]) -> None:
    """Record the job's failures. `reference` plays a record's samples without quiesce."""
    story = job.machine.story
    received = job.record.received
    plain = reference(job.record)
    kept = plain.machine.provider.repeated
    lost = [it for it in job.machine.provider.samples() if it not in kept]
    story.counts["samples compared"] += len(received)
    story.counts["bad samples kept"] += sum(bool(it.flaw) for it in kept)
    expected = _by_name(plain.record.final())
    latest = _by_name(received)
    wrong = []
    failures = []
    # A blocked policy server cannot tell when a slow reply came.
    case = job.machine.case
    is_blocked = any(event.kind == "block_server" for event in case.events)
    may_miss_limit = is_blocked and case.setup.flaw == "model_timeout"
    may_miss_limit |= case.setup.may_repeat_slow_command
    # The time limits of a live stream leave out an update, even if the model works on.
    may_miss_limit |= "streams" in case.setup.habits and case.setup.flaw == "model_timeout"
    for count, sample in enumerate(received, 1):
        right = expected
        if sample.result != latest[sample.name].result:  # A crash has undone it.
            right = _by_name(
                reference(evolve(job.record, received=received[:count])).record.final()
            )
        # A fork inherits whatever is wrong with its parent, which has been checked before it.
        if not (wrong and sample.name.startswith("fork")):
            differences = list(_result(sample, right[sample.name]))
            wrong += differences
            if not (may_miss_limit and _has_missed_limit(sample, right[sample.name])):
                failures += differences
    for sample in received:
        failures += [*_tokens(sample, job), *_errors(sample, job)]
    failures += sessions.check(job, lost)
    names = sorted(sample.name for sample in job.record.final())
    has_failures = any(sample.result is None for sample in received)  # They hide their paths.
    if len(set(names)) < len(names):
        failures.append(("samples are repeated", names))
    elif job.took_s is not None and names != sorted(expected):
        failures.append(("samples are missing", names))
    # A rollout that takes another path also sends other requests, and takes another time.
    elif job.took_s is not None and not (wrong or (may_miss_limit and has_failures)):
        failures += [
            *_requests(job, plain, lost),
            *_losses(job, plain, lost),
            *_speed(job, plain, lost),
        ]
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


def _has_missed_limit(sample: Sample, expected: Sample) -> bool:
    """Return whether the first thing that the agent saw differently should have been a timeout."""
    if sample.result is None or expected.result is None:
        return expected.result is None
    pairs = zip_longest(sample.result["seen"], expected.result["seen"], fillvalue="")
    return next((theirs for ours, theirs in pairs if ours != theirs), "").endswith("timeout")


def _errors(sample: Sample, job: Execution) -> Failures:
    """Check that a failure is returned only on request, and that a server's error is marked."""
    setup = job.machine.case.setup
    if sample.result is None:
        if sample.step and setup.on_error == "retry":
            yield "a failure is not sampled again", sample.name
        return
    seen = " ".join(sample.result["seen"])
    if "status 5" in seen:
        if not sample.server_error:
            yield "wrong mark: no server_error", f"{sample.name} saw {seen}"
    elif sample.server_error and "timeout" not in seen:
        is_flawed = any(it.flaw for it in job.machine.provider.replies_in(sample.result))
        if not (is_flawed or job.machine.outages or setup.first_judge == "overload"):
            yield "wrong mark: a needless server_error", f"{sample.name} saw {seen}"


def _tokens(sample: Sample, job: Execution) -> Failures:
    """Check that exactly the policy's replies to this rollout are trained on, in their contexts."""
    if sample.result is None:
        return
    completions = job.machine.provider.completions
    replies = job.machine.provider.replies_in(sample.result)
    caller = sample.caller
    if any(reply.caller != caller for reply in replies):
        yield "replies of another rollout", sample.name
    when = ": after a timeout" if "model: timeout" in sample.result["seen"] else ""
    verdicts = [it for it in completions.values() if it.model != "policy" and it.caller == caller]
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


def _requests(job: Execution, plain: Execution, lost: list[Completion]) -> Failures:
    """Check that the servers get the reference's requests, and those of discarded attempts."""
    ours, theirs = _by_request(job), _by_request(plain)
    for request in sorted(ours.keys() ^ theirs.keys()):
        reply = (ours.get(request) or theirs[request])[0]
        is_discarded = any(map(reply.follows, lost)) or followed_refusal(reply, job)
        if request in theirs or not (is_discarded or missed_tool_limit(reply, job)):
            yield "other requests: model", request

    lost_values = {(it.caller, it.text) for it in lost}
    ours, theirs = (Counter(map(json.dumps, it.machine.commands())) for it in (job, plain))
    was_killed = any(it.kind in faults.KILLS for it in job.faults)
    excused = _may_repeat_commands(job)
    if job.machine.case.setup.tool == "function":  # A rollout replays up to a stream that is lost.
        excused |= {it.caller for it in lost if "streams" in job.machine.case.setup.habits}
    for request in sorted((ours - theirs) + (theirs - ours)):
        command = json.loads(request)
        if (command["caller"], str(command["value"])) in lost_values:
            continue
        if not (ours[request] and theirs[request]):
            yield "other requests: tool", request
        elif ours[request] > theirs[request] and not (was_killed or command["caller"] in excused):
            yield "repeated work: tool", request


def _may_repeat_commands(job: Execution) -> set[str]:
    """Return the rollouts that an outage makes repeat commands, as in a new session."""
    setup = job.machine.case.setup
    outages = job.machine.outages
    # A rollout that goes back replays its own code, and cannot rebuild overlapping calls.
    if setup.tool == "function" or (setup.tool == "replay" and "parallel_tools" in setup.habits):
        failed = (it for it in job.machine.provider.samples() if failed_in_outage(it, job))
        refused = {caller for it in outages for caller, _ in it.refused if caller}
        return refused | {it.caller for it in failed}
    refused = {caller for it in outages if it.server == "tool" for caller, _ in it.refused}
    callers = refused - {None} if setup.proxies_sessions else set()
    if None in refused:  # A refused probe also excuses a command that has failed by itself.
        samples = job.machine.provider.samples()
        callers |= {it.caller for it in samples if it.flaw or "limits_tool" in setup.habits}
    return callers


def _losses(job: Execution, plain: Execution, lost: list[Completion]) -> Failures:
    """Check that a sample is discarded, or a verdict repeated, only if a fault has just hit it."""
    unexplained = [it for it in lost if not is_explained(it, job)]
    expected = _by_request(plain)
    for request, replies in _by_request(job).items():
        if replies[0].model != "policy" and request in expected:
            repeated = [it for it in replies[:-1] if not is_explained(it, job)]
            unexplained += repeated[len(expected[request]) - 1 :]
    for reply in unexplained:
        is_fork = reply.caller == FORKED and reply.began_s >= job.record.first_fork_s
        is_extra = is_fork or reply.caller.startswith("test")
        if is_extra and job.record.outdated_extras:
            continue
        if reply.model != "policy":
            kind = "repeated work: judge"
        elif reply.flaw:
            kind = f"a bad sample is discarded: {reply.flaw}"
        else:
            kind = f"repeated work: {'extras' if is_extra else 'model'}"
        yield kind, f"{reply.prompt} was answered at {reply.ended_s}"


def _speed(job: Execution, plain: Execution, lost: list[Completion]) -> Failures:
    setup = job.machine.case.setup
    allowed_s = plain.took_s * (1 + OVERHEAD_SHARE) + SLACK_S + setup.queued_calls * MODEL_S
    if setup.entry == "stream" or setup.evaluates:
        # An update waits for the generations in flight, and holds back the next ones.
        allowed_s += len(job.record.updates_s) * (MODEL_S + PUSH_S)
    command_s = setup.flaw_s + OVERRUN_S if setup.flaw == "tool_timeout" else setup.longest_tool_s
    allowed_s += job.record.outdated_extras * plain.took_s
    # These jobs have `parallel_calls=False`, while the plain loop runs a turn's commands at once.
    takes_turns = not setup.parallel_calls if setup.tool == "attached" else setup.forks
    allowed_s += plain.took_s if takes_turns and "parallel_tools" in setup.habits else 0
    for reply in job.machine.provider.samples():
        if reply.flaw == "tool_timeout":  # The session's next call waits for the command to end.
            allowed_s += OVERRUN_S
        elif reply.flaw:
            allowed_s += 2 * PROBE_S
    if setup.first_judge == "overload":  # Each worker first has to learn of the fallback.
        allowed_s += setup.workers * (allowances.FIRST_SCOUT_S + 3 * allowances.RETRY_PAUSE_S)
        flaws = sum(bool(reply.flaw) for reply in job.machine.provider.samples())
        allowed_s += (len(job.faults) + flaws) * allowances.NEXT_SCOUT_S
    for reply in lost:
        if may_start_over(reply, job):
            allowed_s += MODEL_S + setup.longest_tool_s + RESTART_S
        allowed_s += setup.flaw_s if reply.flaw else 0
    # An agent whose session has met an outage ends, waits, and then repeats its commands.
    going_back_s = allowances.GOING_BACK_S + setup.turns * (MODEL_S + 2 * command_s)
    allowed_s += going_back_s if setup.proxies_sessions and _may_repeat_commands(job) else 0
    for fault in job.faults:
        # Retries back off, so they may notice the end of a fault only after as long again.
        allowed_s += 2 * max(0, min(fault.ended_s, job.took_s) - fault.began_s) + RECOVERY_S
        if fault.kind in faults.KILLS:
            may_repeat = setup.tool in ("replay", "server") or setup.has_service
            commands = setup.turns + 1 if may_repeat else 1
            allowed_s += RESTART_S + AT_RISK_S + MODEL_S + commands * command_s
            allowed_s += setup.checkpoint_every * (TRAIN_S + PUSH_S)
    if job.took_s > allowed_s:
        yield "slow job", f"{job.took_s:.0f} s, not {plain.took_s:.0f} s to {allowed_s:.0f} s"
    generation_s = setup.flaw_s + OVERRUN_S if setup.flaw == "model_timeout" else MODEL_S
    for requested_s, began_s in job.record.updates_s:
        is_calm = all(fault.began_s > began_s for fault in job.faults)
        if is_calm and began_s - requested_s > max(generation_s, MODEL_S) + SLACK_S:
            yield "slow update", f"It waited from {requested_s:.0f} s to {began_s:.0f} s."


def _by_name(samples: list[Sample]) -> dict[str, Sample]:
    return {sample.name: sample for sample in samples}


def _by_request(execution: Execution) -> dict[str, list[Completion]]:
    replies = defaultdict(list)
    for reply in execution.machine.provider.completions.values():
        # In an outage of the first judge, the second one gets its requests.
        replies[reply.request.replace('"backup"', '"judge"')].append(reply)
    return replies
