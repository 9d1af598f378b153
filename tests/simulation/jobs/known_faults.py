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
    return features


def set_aside(case: Case, story: Story) -> None:
    """Move the failures that known faults explain from `story.failures` to `story.expected`."""
    for kind in list(story.failures):
        for fault in KNOWN_FAULTS:
            if kind in fault.explains and fault.applies_to(case):
                story.expected.add(fault.name)
                story.failures.pop(kind, None)


def _case(*events: Event, seed=0, **setup) -> Case:
    return Case(JobSetup(**setup), events, seed)


KNOWN_FAULTS = [
    KnownFault(
        "a judge's call in flight is sent again if a timed-out call's tool server restarts",
        ["kill_server", "flaw=tool_timeout", "tool=replay tool=codec tool=attached"],
        ["repeated work: judge"],
        _case(
            Event(1.017, "model_unreachable", for_s=1, pick=29),
            Event(7.926, "kill_server", for_s=5, pick=31),
            seed=971014510,
            tool="codec",
            tool_error=500,
            habits=("catches",),
            judge="undeclared",
            flaw="tool_timeout",
            checkpoint_every=2,
            max_staleness=0,
            evaluates=True,
            forks=True,
        ),
    ),
]
