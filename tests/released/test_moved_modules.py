"""What a release has stored or imported under a module's old name is still found."""

import importlib.util
import json

from quiesce import Terminal
from quiesce._moved import MOVED, recorded_name
from quiesce.participants.controller.dispatch import ChangeNotifier


def test_a_moved_module_is_the_same_module_under_both_names() -> None:
    for old, new in MOVED.items():
        if "transfer_queue" not in new and "websocket" not in new:  # These need an extra.
            modules = [importlib.import_module(f"quiesce.{name}") for name in (old, new)]
            assert modules[0] is modules[1], old


def test_a_moved_package_has_no_modules_but_its_own() -> None:
    assert importlib.util.find_spec("quiesce.participants.replay.steps")
    assert not importlib.util.find_spec("quiesce.participants.replay.nothing")


def test_a_moved_function_keeps_its_name_in_journals() -> None:
    """A user can make it a step or run it in a thread, and both are recorded by name."""
    assert recorded_name(Terminal.exec) == "quiesce.participants.terminal.client.Terminal.exec"
    assert recorded_name(json.dumps) == "json.dumps"


def test_the_change_notifier_still_supports_heard_and_ring() -> None:
    bell = ChangeNotifier()
    event = bell.heard()
    bell.ring()
    assert event.is_set()
