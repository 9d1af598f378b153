"""The faults that the product is known to have. Delete a row when its example stops failing."""

from __future__ import annotations

from attrs import frozen
from msgspec import structs

from tests.simulation.cases import Case, Event
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.story import Story


@frozen
class KnownFault:
    """A fault, and the failures of random cases that it explains.

    Attributes:
        needs: Groups of features, as `features_of` names them. A case needs one of each group.
        explains: Kinds of failure. The example has the first.
    """

    name: str
    needs: list[str]
    explains: list[str]
    example: Case

    def applies_to(self, case: Case) -> bool:
        return all(features_of(case).intersection(group.split()) for group in self.needs)


def features_of(case: Case) -> set[str]:
    """Return its habits, its kinds of event, its true flags, and FIELD=VALUE for other fields."""
    fields = structs.asdict(case.setup).items()
    features = {name if value is True else f"{name}={value}" for name, value in fields}
    features |= {*case.setup.habits, *(event.kind for event in case.events)}
    if case.setup.bad_task != "none" and "catches" not in features:
        features.add("raises")
    if len(case.events) > 1:
        features.add("several_faults")
    return features


def set_aside(case: Case, story: Story) -> None:
    """Move the failures that known faults explain from `story.failures` to `story.expected`."""
    for kind in list(story.failures):
        for fault in KNOWN_FAULTS:
            if kind in fault.explains and fault.applies_to(case):
                story.expected.add(fault.name)
                story.failures.pop(kind, None)


def _case(*events: Event, **setup) -> Case:
    return Case(JobSetup(**setup), events)


KILL = "crash preempt kill_server"
JOB = "entry=play entry=stream"
SERVED_TOOL = "tool=replay tool=codec tool=stateless tool=server"
LIMIT = "limits_model limits_client limits_tool has_timeout"
MODEL_TIMEOUT = "wrong result: model timeout"
TOOL_TIMEOUT = "wrong result: tool timeout"
NEEDLESS_FAILURE = "wrong result: a needless failure"
LOST_WORK = ["repeated work: model", "repeated work: tool", "repeated work: extras", "slow job"]
# These follow when an agent raises in a job: it is played again, and in the end given up.
RAISED = [
    *LOST_WORK,
    "samples are missing",
    "the program stops: Refused",
    "the program stops: JobError",
]
TIMED_OUT = [MODEL_TIMEOUT, NEEDLESS_FAILURE, "the program stops: SystemExit", *RAISED]
LIMITED = ("catches", "limits_model")

KNOWN_FAULTS = [
    KnownFault(
        "a save waits for slow tools",
        ["has_slow_tools", "tool=replay tool=codec tool=step"],
        ["slow job", *LOST_WORK],
        _case(has_slow_tools=True, turns=3),
    ),
    KnownFault(
        "a weight update waits for slow tools",
        ["has_slow_tools", "entry=stream evaluates limits_tool"],
        ["slow update", "slow job"],
        _case(entry="stream", has_slow_tools=True, steps=3),
    ),
    KnownFault(
        "a save runs on the clock of other rollouts",
        ["has_slow_tools", "tool=replay tool=codec tool=step tool=server", LIMIT],
        [*TIMED_OUT, TOOL_TIMEOUT, "wrong result: a hidden failure"],
        _case(has_slow_tools=True, habits=LIMITED),
    ),
    KnownFault(
        "a shared semaphore freezes the job",
        ["shares_slots"],
        ["slow job", "slow update", "the job does not end", *LOST_WORK],
        _case(habits=("shares_slots",)),
    ),
    KnownFault(
        "a save that waits for a semaphore runs on the clock of its holders",
        ["shares_slots", LIMIT],
        TIMED_OUT,
        _case(habits=(*LIMITED, "shares_slots")),
    ),
    KnownFault(
        "a rollout's calls to one tool run one at a time",
        ["has_slow_tools", "parallel_tools limits_tool", SERVED_TOOL],
        ["slow job", NEEDLESS_FAILURE],
        _case(tool="stateless", has_slow_tools=True, habits=("parallel_tools",)),
    ),
    KnownFault(
        "a tool call uses up its time limit behind another call",
        ["has_slow_tools", "limits_tool", SERVED_TOOL],
        [TOOL_TIMEOUT, "wrong result: tool output", "other requests: tool"],
        _case(tool="stateless", has_slow_tools=True, habits=("parallel_tools", "limits_tool")),
    ),
    KnownFault(
        "a blocked process runs on a rollout's clock",
        ["block_trainer block_server", LIMIT],
        TIMED_OUT,
        _case(Event(2.5, "block_trainer", for_s=20), habits=LIMITED),
    ),
    KnownFault(
        "retries run on a rollout's clock",
        ["rate_limit model_outage bad_task=oversized", LIMIT],
        TIMED_OUT,
        _case(Event(1, "rate_limit", for_s=20), habits=LIMITED),
    ),
    KnownFault(
        "a call that is repeated runs on a rollout's clock twice",
        [f"{KILL} generations=abort", LIMIT],
        [*TIMED_OUT, TOOL_TIMEOUT],
        _case(entry="stream", steps=2, turns=3, generations="abort", habits=LIMITED),
    ),
    KnownFault(
        "rebuilding a session runs on a rollout's clock",
        ["has_slow_tools", "tool=replay forks", "limits_tool", f"{KILL} forks"],
        [TOOL_TIMEOUT],
        _case(Event(90, "crash"), has_slow_tools=True, turns=3, habits=("limits_tool",)),
    ),
    KnownFault(
        "saves become rare after one has met a dead or blocked process",
        ["kill_server block_server block_trainer", KILL, "several_faults"],
        LOST_WORK,
        _case(Event(1, "kill_server", after="resume", lag_s=0.003), Event(8, "crash"), turns=3),
    ),
    KnownFault(
        "a rollout that has waited for a semaphore cannot be forked",
        ["shares_slots", "forks"],
        ["the program stops: Refused"],
        Case(JobSetup(habits=("shares_slots",), judge="declared", forks=True), seed=421),
    ),
    KnownFault(
        "a tool call outlasts its time limit without a timeout",
        ["has_slow_tools", "limits_tool", f"{KILL} entry=stream evaluates"],
        [
            "wrong result: tool status 422",
            "wrong result: tool status 500",
            "wrong result: tool output",
        ],
        Case(
            JobSetup(
                entry="stream",
                has_slow_tools=True,
                habits=("catches", "limits_tool"),
                steps=3,
                checkpoint_every=2,
                evaluates=True,
                forks=True,
            ),
            (Event(at_s=4.017, kind="preempt", for_s=20, pick=14),),
            seed=665,
        ),
    ),
    KnownFault(
        "a reply that came too late for the agent is trained on",
        ["limits_model", "catches"],
        ["wrong tokens: after a timeout"],
        Case(
            JobSetup(
                entry="stream",
                has_slow_tools=True,
                habits=("catches", "streams", "limits_model"),
                judge="declared",
                steps=2,
                workers=2,
                max_staleness=0,
            ),
            (),
            seed=1586,
        ),
    ),
    KnownFault(
        "a preemption can raise ValueError in the training loop",
        ["preempt", "has_slow_tools", JOB],
        ["the program stops: ValueError"],
        Case(
            JobSetup(
                entry="stream",
                has_slow_tools=True,
                habits=("catches", "streams", "seeds", "limits_model"),
                steps=3,
                checkpoint_every=2,
                max_staleness=2,
                generations="abort",
            ),
            (
                Event(at_s=44.378, kind="crash", after="commit", lag_s=0.003, for_s=1, pick=20),
                Event(at_s=90.137, kind="crash", after="restore", lag_s=0, for_s=20, pick=49),
                Event(at_s=126.586, kind="preempt", for_s=5, pick=51),
            ),
            seed=1121,
        ),
    ),
    KnownFault(
        "a judge on the policy's server is trained on",
        ["judge=on_policy_server"],
        ["wrong tokens: the judge's"],
        _case(judge="on_policy_server"),
    ),
    KnownFault(
        "a rollout that cannot be replayed loses its replies",
        ["tool=server judge=undeclared", KILL],
        LOST_WORK,
        _case(Event(8, "crash"), tool="server", turns=3),
    ),
    KnownFault(
        "a restored rollout repeats a command in its session on a running server",
        ["tool=server", KILL],
        ["wrong result: tool output", "other requests: model", "other requests: tool"],
        _case(Event(0, "crash", after="/execute", lag_s=0.01), tool="server"),
    ),
    KnownFault(
        "a tool's status 500 keeps its rollout out of all later snapshots",
        ["tool_error=500", "tool=replay tool=codec", KILL],
        LOST_WORK,
        _case(Event(9, "crash"), tool="codec", tool_error=500, turns=4),
    ),
    KnownFault(
        "evaluations and forks are not saved",
        ["evaluates forks", KILL],
        ["repeated work: extras", "slow job"],
        _case(Event(8, "crash"), evaluates=True, turns=3),
    ),
    KnownFault(
        "an agent that raises is sampled again",
        ["bad_task=malformed", JOB],
        ["wrong result: a hidden failure"],
        _case(bad_task="malformed"),
    ),
    KnownFault(
        "a task that always fails stops its step, or is dropped",
        ["raises", JOB],
        ["the program stops: Refused", *RAISED],
        _case(bad_task="overflow"),
    ),
    KnownFault(
        "one oversized prompt stalls all rollouts",
        ["bad_task=oversized"],
        ["the job does not end", "the program stops: PauseFailed"],
        _case(entry="run", bad_task="oversized"),
    ),
    KnownFault(
        "an empty account is scored",
        ["no_credit"],
        ["wrong result: model status 400", NEEDLESS_FAILURE, *RAISED],
        _case(Event(1, "no_credit", for_s=5), entry="run", habits=("catches",)),
    ),
    KnownFault(
        "a judge's outage is scored",
        ["judge_outage judge_overload", "judge=declared judge=undeclared"],
        ["wrong result: judge status 503"],
        _case(Event(1, "judge_overload", for_s=20), judge="declared"),
    ),
    KnownFault(
        "a model's outage discards finished turns",
        ["model_outage"],
        LOST_WORK,
        _case(Event(3, "model_outage", for_s=20)),
    ),
    KnownFault(
        "a judge's outage discards the policy's turns",
        ["judge_outage", "judge=declared judge=on_policy_server"],
        LOST_WORK,
        _case(Event(1, "judge_outage", for_s=10), judge="declared"),
    ),
    KnownFault(
        "a server that dies during the restore stops the job",
        ["kill_server", "crash preempt"],
        ["the program stops: RestoreFailed", "the program stops: SystemExit"],
        _case(Event(4, "crash"), Event(5, "kill_server", after="restore", pick=2)),
    ),
]
