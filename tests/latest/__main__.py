"""Run each integration's shortest drill on its newest release, and print a table of the results.

Run it with `make test-latest`. A release other than the pinned one is installed in a copy of the
checkout, so that the locks and environments here stay as they are.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import IO

from requirements import lock
from tests.fresh import REPOSITORY
from tests.latest.integrations import (
    INTEGRATIONS,
    NPM,
    OVER_VLLM,
    VLLM_RELEASES,
    Integration,
    lock_file,
)

OUTPUT = REPOSITORY / "build" / "latest"
PASSED = "passed"
NEWEST_PYTHON = "3.13.99"  # The newest that the integrations are tried on.


def newest_release(integration: Integration, log: IO[str]) -> str:
    if integration.group == NPM:
        command = ["npm", "view", integration.package, "version"]
    else:
        command = [str(Path(sys.executable).with_name("uv")), "pip", "compile", "-", "--no-deps"]
        command += ["--refresh", "--no-header", "--no-annotate"]
        command += ["--python-version", NEWEST_PYTHON, "--no-python-downloads"]
    output = subprocess.check_output(command, input=integration.package, stderr=log, text=True)
    return output.strip().rpartition("==")[2]


def copy_checkout() -> Path:
    """Bring the copy up to date. Its environments stay, unless their locks change."""
    copy = OUTPUT / "checkout"
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=REPOSITORY, text=True).splitlines():
        source, target = REPOSITORY / name, copy / name
        if source.is_file() and target.is_file() and source.read_bytes() == target.read_bytes():
            continue
        target.unlink(missing_ok=True)
        if source.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target, follow_symlinks=False)
    return copy


def repin(integration: Integration, version: str, checkout: Path, log: IO[str]) -> None:
    """Pin that release in a checkout. The group's other pins rise only as far as it needs."""
    package, group = integration.package, integration.group
    path = checkout / lock_file(group)
    if group == NPM:
        pins = path.read_text().replace(f"{package}@{integration.pinned}", f"{package}@{version}")
    else:
        loose = [re.sub(r"==([\d.]*\d)(\.\*)?", r">=\1", one) for one in lock.requirements(group)]
        pins = lock.resolve(group, [*loose, f"{package}=={version}"], [], errors=log)
    path.write_text(pins)


def check(integration: Integration, log: IO[str]) -> tuple[str, str]:
    """Return the version that was tried, and how its drill ended."""
    version, failure, checkout = "?", "not found", REPOSITORY
    # Without MAKEFLAGS and ARGS, the drills do not inherit the ARGS of `make test-latest`.
    env = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "ARGS")}

    def run(command: str) -> None:
        print(f"$ {command}", file=log, flush=True)
        subprocess.check_call(command, shell=True, cwd=checkout, env=env, stdout=log, stderr=log)

    try:
        version = integration.version or newest_release(integration, log)
        env["RELEASE"] = version
        failure = "does not install"
        if version != integration.pinned and integration.group != OVER_VLLM:
            checkout = copy_checkout()
            repin(integration, version, checkout, log)
        run(f"make {integration.environments}")
        failure = "failed"
        run(f"{env['ON_LOOPBACK']} sh -c {shlex.quote(integration.drill)}")
    except (subprocess.CalledProcessError, FileNotFoundError) as error:
        print(error, file=log)
        return version, f"{failure}: see {os.path.relpath(log.name)}"
    return version, PASSED


def main(arguments: list[str]) -> int:
    known = {one.title.lower().replace(" ", "-"): one for one in (*INTEGRATIONS, *VLLM_RELEASES)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", type=str.lower, help="default: all integrations")
    names = parser.parse_args(arguments).names or list(known)
    if unknown := [name for name in names if name not in known]:
        parser.error(f"There is no integration {unknown[0]}. Choose from: {' '.join(known)}")
    if "ON_LOOPBACK" not in os.environ:
        parser.error("Use `make test-latest`, which keeps the drills off the network.")
    OUTPUT.mkdir(parents=True, exist_ok=True)
    print("| Integration | Pinned | Tried | Result |\n| --- | --- | --- | --- |", flush=True)
    status = 0
    for name in names:
        with (OUTPUT / f"{name}.log").open("w") as log:
            version, result = check(known[name], log)
        print(f"| {known[name].title} | {known[name].pinned} | {version} | {result} |", flush=True)
        status |= result != PASSED
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
