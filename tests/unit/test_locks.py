"""The locks in requirements/ match the dependency groups of pyproject.toml."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from requirements.lock import LOCKED, PYPROJECT, REPOSITORY, SETTINGS, lines, requirements, settings

FOLDER = REPOSITORY / "requirements"
PYTHONS = ("3.12.99", "3.13.99", "3.14.99", "3.15.99")
PIN = re.compile(r"[\w.-]+(\[[\w, .-]+\])?==[\w.!]+( ; [^/@]+)?")


def applicable(entries: Iterable[str], python: str) -> Iterator[Requirement]:
    environment = {"python_full_version": python, "python_version": python.rpartition(".")[0]}
    for requirement in map(Requirement, entries):
        if requirement.marker is None or requirement.marker.evaluate(environment):
            yield requirement


def expanded(entries: Iterable[str], python: str) -> Iterator[Requirement]:
    """Yield the requirements, with quiesce replaced by what it and its extras require."""
    project = PYPROJECT["project"]
    for requirement in applicable(entries, python):
        if requirement.name != "quiesce":
            yield requirement
            continue
        yield from expanded(project["dependencies"], python)
        for extra in requirement.extras:
            yield from expanded(project["optional-dependencies"][extra], python)


def unsatisfied(entries: Iterable[str], lock: list[str], python: str) -> set[str]:
    pinned = applicable((line for line in lock if line != "-e ."), python)
    pins = {canonicalize_name(pin.name): pin for pin in pinned}

    def satisfied(wanted: Requirement) -> bool:
        name = canonicalize_name(wanted.name)
        if name not in pins:
            return name in SETTINGS["exclude"]
        (exact,) = pins[name].specifier
        fits = wanted.specifier.contains(exact.version, prereleases=True)
        return fits and wanted.extras <= pins[name].extras

    return {str(wanted) for wanted in expanded(entries, python) if not satisfied(wanted)}


def lock_of(group: str) -> Path:
    return FOLDER / f"{group}.txt"


def test_every_lock_and_every_setting_belongs_to_a_group() -> None:
    assert {path.stem for path in FOLDER.glob("*.txt")} == set(LOCKED), "Run `make lock`."
    assert SETTINGS["groups"].keys() <= PYPROJECT["dependency-groups"].keys()


@pytest.mark.parametrize("group", LOCKED)
def test_a_lock_satisfies_its_group(group: str) -> None:
    lock, wanted = lines(lock_of(group)), list(requirements(group))
    assert ("-e ." in lock) == any(Requirement(entry).name == "quiesce" for entry in wanted)
    for python in PYTHONS:
        if Version(python) >= Version(settings(group)["python"]):
            assert not unsatisfied(wanted, lock, python), "Run `make lock`."


@pytest.mark.parametrize("group", LOCKED)
def test_a_lock_has_only_pins_and_no_url_or_path(group: str) -> None:
    assert "://" not in lock_of(group).read_text()
    for line in lines(lock_of(group)):
        assert line == "-e ." or PIN.fullmatch(line)


@pytest.mark.parametrize("group", LOCKED)
def test_a_lock_has_no_torch_or_cuda_and_no_quiesce_from_an_index(group: str) -> None:
    for line in lines(lock_of(group)):
        assert not re.match(r"(torch|triton|quiesce)[=\[]|nvidia-|cuda-", line)


@pytest.mark.parametrize(
    ("wanted", "lock"),
    [
        ("rich>=13", []),
        ("rich>=13", ["rich==12.0"]),
        ("rich>=13", ["rich==13.0 ; python_full_version < '3.13'"]),
        ("moto[s3]", ["moto==5.0"]),
        ("quiesce[metrics]", ["-e ."]),
    ],
)
def test_a_stale_lock_is_detected(wanted: str, lock: list[str]) -> None:
    assert unsatisfied([wanted], lock, "3.13.99")
