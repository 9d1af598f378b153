"""The table of CI's steps, and their order in a run."""

from __future__ import annotations

import fnmatch
import itertools
import math
import shlex
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum


class Tier(Enum):
    REQUIRED = "must pass, even if it exceeds the budget"
    PROMISED = "a slow suite that starts even if a busy machine has used up the budget"
    SLOW = "starts if its estimate fits the time that is left"
    RELEASE = "runs only by name or with --release"


@dataclass(frozen=True)
class Step:
    """One target of the Makefile.

    Attributes:
        estimate_s: Its time on two idle cores, including the environments that only it needs.
        make: Variables of make, and targets to build first.
        args: What it gets as ARGS.
        skips: A pattern for the reasons of expected skips, or None if ARGS do not go to pytest.
        paths: The files whose change chooses a slow suite, as patterns with spaces between them.
            A `*` also matches slashes.
        chosen_by: In a plan, a changed path that has chosen it.
    """

    name: str
    tier: Tier
    estimate_s: int
    make: str = ""
    args: str = ""
    skips: str | None = None
    paths: str = ""
    chosen_by: str = ""

    def command(self, args: Sequence[str]) -> list[str]:
        # Ray and torch get an environment of their own, so that the base is tested without them.
        command = ["make", "FULL=.venv-full", *self.make.split(), self.name]
        if args:
            command.append("ARGS=" + shlex.join(args).replace("$", "$$"))
        return command


REQUIRED, PROMISED, SLOW, RELEASE = Tier
BASE = (
    "could not import '(ray|torch|tensordict|transfer_queue|nemo_gym)'|xllamacpp"
    "|make test-(nemo-gym|vllm|model-servers|routers)|needs root|no node here|no Chromium here"
    "|needs Python 3.14"
)
FULL = "needs root|no node here|nemo_gym|make test-(model-servers|routers)"
SHORT_DEMO = "--plain --rollouts 8 --crashes 1"
NEW_PYTHON = ".venv-python/ready GYM_PYTHON=$(CURDIR)/.venv-python/bin/python"
HALF = "--one-in 2"
CONTAINERS = "quiesce/sandboxes/* tests/terminal/* requirements/terminal.txt"
CAPTURE = "quiesce/servers/policy/* quiesce/models/*"
NEMO_GYM = "quiesce/*nemo_gym* tests/nemo_gym/* tests/assembled/* storage/upgrade/*"
DEPENDENCIES = "pyproject.toml requirements/test.txt requirements/environments.mk"

STEPS = (
    Step("check", REQUIRED, 30),
    Step("types", REQUIRED, 90),
    Step("docs", REQUIRED, 45),
    Step("debian-packages", REQUIRED, 20),
    Step("test", REQUIRED, 210, skips=BASE),
    Step("test-integration", REQUIRED, 780, args="--counts --durations 15", skips=BASE),
    Step("test-simulation", REQUIRED, 100, make="SIMULATE_S=90"),
    Step("test-faults", REQUIRED, 180, skips=BASE),
    Step("test-http-faults", REQUIRED, 45),
    Step("look", REQUIRED, 40),
    Step("demo-light", REQUIRED, 30, args=SHORT_DEMO),
    Step("test-hosts", REQUIRED, 60, skips="/dev/net/tun"),
    # Neighbours often run together, so those that share an environment are adjacent.
    Step(
        "slow",
        SLOW,
        600,
        args="--durations 15",
        skips=FULL,
        paths="*transfer_queue* fsm/tables/* fsm/checking/* participants/data_plane/* "
        "quiesce/demo/* tests/assembled/* tests/integration/* tests/examples/* examples/grpo/* "
        "storage/upgrade/* examples/ray_trainer.py requirements/full.txt",
    ),
    Step(
        "demo",
        SLOW,
        60,
        args=f"--policy scripted --seed 1 {SHORT_DEMO}",
        paths="quiesce/demo/* participants/transfer_queue/*",
    ),
    Step(
        "test-install",
        SLOW,
        120,
        skips="",
        paths="pyproject.toml README.md docs/reference/install.md "
        "tests/integration/test_installed* tests/fresh.py",
    ),
    Step(
        "test-agents",
        SLOW,
        100,
        args=HALF,
        skips=BASE,
        paths="quiesce/replay/* quiesce/servers/agent/* quiesce/servers/resource/* "
        "tests/agents/* examples/agents/* examples/openenv/* requirements/agents.txt",
    ),
    Step(
        "test-terminal",
        SLOW,
        480,
        skips="/dev/net/tun|needs Docker",
        paths=f"{CONTAINERS} quiesce/sandboxes/backends/* quiesce/sandboxes/terminal/* "
        "quiesce/integrations/harbor/* quiesce/jobs/sandboxes.py requirements/containers.sh",
    ),
    Step(
        "test-docker",
        SLOW,
        480,
        skips="/dev/net/tun|needs Podman",
        paths=f"{CONTAINERS} quiesce/sandboxes/backends/engines.py requirements/docker.sh",
    ),
    Step(
        "test-environments",
        SLOW,
        60,
        skips=BASE,
        paths="quiesce/servers/resource/* quiesce/replay/* tests/environments/* "
        "examples/environments/* examples/sessions/* requirements/environments.txt",
    ),
    Step(
        "test-model-servers",
        SLOW,
        300,
        args=HALF,
        skips="",
        paths=f"{CAPTURE} quiesce/models/apis/* tests/model_servers/* "
        "requirements/model-servers.txt requirements/litellm.txt requirements/sglang.txt",
    ),
    Step(
        "test-weight-updates",
        SLOW,
        240,
        args=HALF,
        skips="",
        paths=f"{CAPTURE} quiesce/servers/policy/tokens/* quiesce/servers/policy/updates.py "
        "participants/gym/versions.py tests/vllm/* requirements/vllm.txt",
    ),
    Step(
        "test-vllm-release",
        SLOW,
        360,
        args=HALF,
        skips="",
        paths="quiesce/servers/policy/tokens/* tests/vllm/* requirements/vllm.txt",
    ),
    Step(
        "test-vllm-trainer",
        SLOW,
        480,
        skips="",
        paths="quiesce/jobs/lifecycle/weights.py quiesce/servers/policy/model_servers.py "
        "quiesce/servers/policy/updates.py tests/textarena/* examples/textarena/* "
        "requirements/vllm.txt",
    ),
    Step(
        "test-routers",
        SLOW,
        150,
        make="WORKERS=sglang",
        args=HALF,
        skips="",
        paths=f"{CAPTURE} quiesce/servers/policy/replicas.py tests/routers/*",
    ),
    Step(
        "test-verifiers",
        SLOW,
        60,
        skips=BASE,
        paths="quiesce/integrations/verifiers.py quiesce/servers/agent/external.py "
        "tests/verifiers_v1/* examples/verifiers/* requirements/verifiers.txt",
    ),
    Step(
        "test-libraries",
        SLOW,
        140,
        skips="",
        paths="quiesce/replay/* storage/journal/* quiesce/run/task_files/* tests/libraries/* "
        "requirements/libraries.txt",
    ),
    Step(
        "test-cluster",
        SLOW,
        240,
        args="--one-in 4",
        skips="",
        paths="quiesce/jobs/* quiesce/jobs/cluster/* participants/gym/client/* "
        "tests/cluster_jobs/* requirements/cluster.txt",
    ),
    Step(
        "test-programs",
        SLOW,
        150,
        args=HALF,
        skips="",
        paths="quiesce/sandboxes/* quiesce/sandboxes/program/* "
        "quiesce/sandboxes/backends/bubblewrap.py quiesce/sandboxes/backends/overlay.py "
        "quiesce/sandbox.py quiesce/jobs/programs.py tests/programs/* examples/programs/* "
        "quiesce/checks/program_check.py requirements/programs.txt requirements/npm.mk",
    ),
    Step(
        "test-stores",
        SLOW,
        120,
        skips="",
        paths="storage/bucket/* storage/base/* quiesce/object_store.py tests/stores/* "
        "requirements/stores.txt",
    ),
    Step(
        "test-nfs",
        SLOW,
        240,
        skips="",
        paths="storage/disk/* storage/folder/* storage/parts/* participants/data_plane/log_* "
        "tests/nfs/* requirements/nfs.sh",
    ),
    Step(
        "test-trl",
        SLOW,
        240,
        make="SHORT=1",
        paths="participants/controller/* tests/trl/* examples/trl/* requirements/trl.txt",
    ),
    Step(
        "test-trainers",
        SLOW,
        360,
        make="SHORT=1",
        paths="participants/local/* quiesce/integrations/verl/* tests/trainers/* examples/skyrl/* "
        "examples/tinker/* examples/verl/* requirements/skyrl.txt "
        "requirements/trainers.txt",
    ),
    Step(
        "test-launchers",
        SLOW,
        120,
        skips="",
        paths="quiesce/engine/* quiesce/jobs/launching/* tests/launchers/* examples/launchers/*",
    ),
    Step(
        "test-report",
        SLOW,
        120,
        skips="",
        paths="quiesce/cli/report/* quiesce/query/* tests/report/*",
    ),
    Step(
        "test-nemo-gym",
        SLOW,
        120,
        make="SHORT=1",
        skips="nemo_gym 0.4 has no",
        paths=f"{NEMO_GYM} quiesce/servers/hold/* participants/gym/* requirements/nemo.txt",
    ),
    Step(
        "test-nemo-gym-newest",
        SLOW,
        150,
        make=NEW_PYTHON,
        skips="",
        paths=f"{NEMO_GYM} requirements/nemo-0.7.txt",
    ),
    Step(
        "mutants",
        SLOW,
        180,
        paths="tests/mutants/* fsm/running/* storage/* participants/* quiesce/servers/* "
        "quiesce/models/*",
    ),
    Step("test-lowest", SLOW, 300, args="--one-in 8", skips=BASE, paths=DEPENDENCIES),
    Step(
        "test-py315",
        SLOW,
        360,
        args="--one-in 8",
        skips=BASE,
        paths=f"{DEPENDENCIES} quiesce/replay/*",
    ),
    Step("test-newest", RELEASE, 960, skips=BASE),
    Step("test-unlocked", RELEASE, 900),
    Step("test-vllm", RELEASE, 600, skips=""),
    Step("test-latest", RELEASE, 2100, make=NEW_PYTHON),
)
SLOW_SUITES_PER_RUN = 3
PROMISED_S = 600  # The longest slow suite must fit, or it could starve.


def plan(
    steps: Sequence[Step],
    round_number: int,
    batches: Sequence[Collection[str]] = (),
    files: Collection[str] = (),
) -> list[Step]:
    """Return the steps of an ordinary run, in order.

    The slow suites that changed paths choose come before the others, which rotate. First each
    changed path gets one suite, and those are promised as far as they fit into `PROMISED_S`. If no
    suite is chosen, the first of the rotation is promised.

    Args:
        steps: The table.
        round_number: Selects the rotation, which also decides between equally specific suites.
        batches: The changed paths, in batches of falling priority.
        files: All files of the repository. The fewer a pattern matches, the more specific it is.
    """
    slow = _rotated([step for step in steps if step.tier is SLOW], round_number)
    patterns = [(step, pattern) for step in slow for pattern in step.paths.split()]
    patterns.sort(key=lambda pair: len(fnmatch.filter(files, pair[1])))
    first: dict[str, Step] = {}
    further: dict[str, Step] = {}
    for batch in batches:
        uncovered = set(batch)
        for step in first.values():
            uncovered -= covered(step, uncovered)
        for step, pattern in patterns:
            if paths := fnmatch.filter(uncovered, pattern):
                first[step.name] = replace(step, chosen_by=min(paths))
                uncovered -= covered(step, uncovered)
            elif paths := fnmatch.filter(batch, pattern):
                further.setdefault(step.name, replace(step, chosen_by=min(paths)))

    order: dict[str, Step] = {}
    left_s = PROMISED_S
    for step in first.values() or slow[:1]:
        if step.estimate_s <= left_s:
            order[step.name] = replace(step, tier=PROMISED)
            left_s -= step.estimate_s
    for step in (*first.values(), *further.values(), *slow):
        order.setdefault(step.name, step)
    return [*(step for step in steps if step.tier is REQUIRED), *order.values()]


def covered(step: Step, paths: Collection[str]) -> set[str]:
    """Return those of the paths whose change chooses the step."""
    return {path for pattern in step.paths.split() for path in fnmatch.filter(paths, pattern)}


def _rotated(steps: list[Step], round_number: int) -> list[Step]:
    """Put each of n steps first once in any n successive rounds, by a stride that is prime to n."""
    stride = next(n for n in itertools.count(SLOW_SUITES_PER_RUN) if math.gcd(n, len(steps)) == 1)
    turn = round_number * stride % len(steps)
    return steps[turn:] + steps[:turn]
