"""What a release has stored under a former name is still found."""

import importlib.util
import json
import pickle

import pytest

from quiesce import Refused, Sampling, Terminal
from quiesce.gym import GymCoordinator
from quiesce.participants.local import pickles
from quiesce.storage.upgrade import moved
from quiesce.util.errors import BadValue


def pickle_naming(module: str, name: str) -> bytes:
    return f"c{module}\n{name}\n.".encode()


def test_every_row_of_the_tables_leads_to_something() -> None:
    first_names = moved._FIRST_MODULES.values()
    for name in [*moved._MOVED, *moved._MOVED_SINCE, *first_names]:
        if "transfer_queue" not in name:  # Its package needs an extra.
            assert importlib.util.find_spec(moved.present_name(f"quiesce.{name}")), name
    for name in moved._MOVED_NAMES:
        assert moved.loads(pickle_naming(*name.rsplit(".", 1))), name


@pytest.mark.parametrize("loads", [moved.loads, lambda data: pickles.loads(data, {})])
@pytest.mark.parametrize(
    ("module", "name", "present"),
    [
        ("quiesce.storage.journal.sampling", "Sampling", Sampling),
        ("quiesce.participants.terminal.client", "Terminal", Terminal),
        ("quiesce.participants.gym.client.actor", "NemoGymActor", GymCoordinator),
        ("quiesce.fsm.ports.outcome", "BadValue", BadValue),
        ("quiesce.fsm.ports.outcome", "Refused", Refused),
        ("json", "dumps", json.dumps),
    ],
)
def test_a_stored_pickle_finds_its_class(loads, module: str, name: str, present: object) -> None:
    assert loads(pickle_naming(module, name)) is present


def test_an_error_that_a_release_has_pickled_is_rebuilt() -> None:
    data = pickle.dumps(BadValue("task", "it is a lock"), protocol=0)
    error = moved.loads(data.replace(b"quiesce.util.errors", b"quiesce.fsm.ports.outcome"))
    assert (type(error), error.where) == (BadValue, "task")


def test_a_moved_function_keeps_its_name_in_journals() -> None:
    """A user can make it a step or run it in a thread, and both are recorded by name."""
    name = moved.recorded_name(Terminal.exec)
    assert name == "quiesce.participants.terminal.client.Terminal.exec"
    assert moved.recorded_name(json.dumps) == "json.dumps"
