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
NEEDLESS_FAILURE = "wrong result: a needless failure"
LOST_WORK = ["repeated work: model", "repeated work: tool", "repeated work: extras", "slow job"]
# These follow when an agent raises in a job: it is played again, and in the end given up.
RAISED = [
    *LOST_WORK,
    "samples are missing",
    "the program stops: Refused",
    "the program stops: JobError",
]

KNOWN_FAULTS = [
    KnownFault(
        "a rollout's calls to one session run one at a time",
        ["has_slow_tools", "parallel_tools limits_tool", "tool=replay tool=codec tool=server"],
        ["slow job"],
        _case(has_slow_tools=True, habits=("parallel_tools",)),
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
        ["judge_outage judge_overload", "judge=declared judge=on_policy_server"],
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
