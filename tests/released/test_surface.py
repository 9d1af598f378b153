"""The public API of every release still exists, with compatible signatures."""

from __future__ import annotations

import importlib.util
import io
import json
import subprocess

import pytest
from attrs import asdict

from quiesce import Config, Terminal
from quiesce._moved import MOVED, present_name, recorded_name
from quiesce._servers.nemo.pickling import Unpickler
from quiesce.participants.controller.dispatch import ChangeNotifier
from tests.fresh import REPOSITORY
from tests.released import HERE, RELEASES, surface
from tests.released.surface import lacking

BEFORE = {name: json.loads((HERE / name / "surface.json").read_text()) for name in RELEASES}
NEEDS_TQ = "quiesce.transfer_queue"
MODULES = [
    pytest.param(release, name, marks=pytest.mark.slow if name == NEEDS_TQ else ())
    for release, before in BEFORE.items()
    for name in before["modules"]
]


@pytest.mark.parametrize(("release", "module"), MODULES)
def test_a_module_has_all_its_names(release: str, module: str) -> None:
    before = BEFORE[release]["modules"][module]
    now = surface.names_of(importlib.import_module(module), before)
    assert list(lacking(now, before, module)) == []
    defaults = BEFORE[release].get("argument_defaults", {}).get(module, {})
    defaults_now = surface.argument_defaults(importlib.import_module(module), before)
    assert {name: defaults_now.get(name) for name in defaults} == defaults


@pytest.mark.parametrize("release", RELEASES)
def test_the_commands_and_the_routes_still_exist(release: str) -> None:
    assert list(lacking(surface.commands(), BEFORE[release]["commands"], "quiesce")) == []
    assert list(lacking(surface.routes(), BEFORE[release]["routes"], "routes")) == []


@pytest.mark.parametrize("release", [name for name in BEFORE if "flag_defaults" in BEFORE[name]])
def test_flags_keep_their_spellings_and_defaults(release: str) -> None:
    before = BEFORE[release]["flag_defaults"]
    assert {flag: one for flag, one in surface.flag_defaults().items() if flag in before} == before


# This default differs on purpose from the releases', in which one straggler aborted the whole save.
CHANGED = {"straggler": "start_over"}


@pytest.mark.parametrize("release", RELEASES)
def test_configuration_defaults_are_unchanged(release: str) -> None:
    before = BEFORE[release]["defaults"] | CHANGED
    assert {name: one for name, one in asdict(Config()).items() if name in before} == before


@pytest.mark.parametrize("release", RELEASES)
def test_pickles_find_every_public_class(release: str) -> None:
    """A pickled session may contain instances of these classes."""
    for public, pickled in BEFORE[release]["pickled"].items():
        module, _, name = public.rpartition(".")
        if module != NEEDS_TQ:
            found = Unpickler(io.BytesIO()).find_class(*pickled.split())
            assert found is getattr(importlib.import_module(module), name), public


@pytest.mark.parametrize(
    ("before", "now", "missing"),
    [
        ("(a, b=...)", "(a, b=..., c=..., *, d=...)", False),
        ("(a, *, b=...)", "(a, b=..., **more)", False),
        ("(a, b)", "(b, a)", True),
        ("(a, b=...)", "(a, b)", True),
        ("(a)", "(a, b)", True),
        ("(a, b=...)", "(a, *, b=...)", True),
        ("(a, *, b)", "(a)", True),
        ("(a)", None, True),
    ],
)
def test_only_incompatible_signature_changes_are_reported(
    before: str, now: str | None, missing: bool
) -> None:
    assert bool(list(lacking({"f": now}, {"f": before}, "m"))) == missing


def test_a_moved_module_is_the_same_module_under_both_names() -> None:
    for old, new in MOVED.items():
        if "transfer_queue" not in new and "websocket" not in new:  # These need an extra.
            modules = [importlib.import_module(f"quiesce.{name}") for name in (old, new)]
            assert modules[0] is modules[1], old


def test_every_module_of_the_last_release_can_be_found() -> None:
    folders = ["fsm", "participants", "quiesce", "storage"]
    listing = ["git", "ls-tree", "-r", "--name-only", RELEASES[-1], *folders]
    paths = subprocess.check_output(listing, cwd=REPOSITORY, text=True).split()
    modules = [path.removeprefix("quiesce/")[:-3] for path in paths if path.endswith(".py")]
    present = [present_name(f"quiesce.{path.replace('/', '.')}") for path in modules]
    assert [n for n in present if not (REPOSITORY / f"{n.replace('.', '/')}.py").exists()] == []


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
