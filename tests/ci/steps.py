"""The table of CI's steps, and their order in a run."""

from __future__ import annotations

import itertools
import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum


class Tier(Enum):
    REQUIRED = "runs to its end, whatever the clock says"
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
    """

    name: str
    tier: Tier
    estimate_s: int
    make: str = ""
    args: str = ""
    skips: str | None = None

    def command(self, args: Sequence[str]) -> list[str]:
        # Ray and torch get an environment of their own, so that the base is tested without them.
        command = ["make", "FULL=.venv-full", *self.make.split(), self.name]
        if args:
            command.append("ARGS=" + shlex.join(args).replace("$", "$$"))
        return command


REQUIRED, SLOW, RELEASE = Tier
BASE = (
    "could not import '(ray|torch|tensordict|transfer_queue|nemo_gym)'|xllamacpp"
    "|make test-(nemo-gym|vllm|model-servers|routers)|needs root|no node here|no Chromium here"
    "|needs Python 3.14"
)
FULL = "needs root|no node here|nemo_gym|make test-(model-servers|routers)"
SHORT_DEMO = "--plain --rollouts 8 --crashes 1"
NEW_PYTHON = ".venv-python/ready GYM_PYTHON=$(CURDIR)/.venv-python/bin/python"
HALF = "--one-in 2"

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
    Step("mutants", REQUIRED, 70),
    Step("look", REQUIRED, 40),
    Step("demo-light", REQUIRED, 30, args=SHORT_DEMO),
    Step("test-hosts", REQUIRED, 60, skips="/dev/net/tun"),
    # Neighbours often run together, so those that share an environment are adjacent.
    Step("slow", SLOW, 600, args="--durations 15", skips=FULL),
    Step("demo", SLOW, 60, args=f"--policy scripted --seed 1 {SHORT_DEMO}"),
    Step("test-install", SLOW, 120, skips=""),
    Step("test-agents", SLOW, 100, args=HALF, skips=BASE),
    Step("test-terminal", SLOW, 480, skips="/dev/net/tun|needs Docker"),
    Step("test-docker", SLOW, 480, skips="/dev/net/tun|needs Podman"),
    Step("test-environments", SLOW, 60, skips=BASE),
    Step("test-model-servers", SLOW, 300, args=HALF, skips=""),
    Step("test-weight-updates", SLOW, 240, args=HALF, skips=""),
    Step("test-vllm-release", SLOW, 360, args=HALF, skips=""),
    Step("test-routers", SLOW, 150, make="WORKERS=sglang", args=HALF, skips=""),
    Step("test-verifiers", SLOW, 60, skips=BASE),
    Step("test-libraries", SLOW, 140, skips=""),
    Step("test-cluster", SLOW, 240, args="--one-in 4", skips=""),
    Step("test-programs", SLOW, 150, args=HALF, skips=""),
    Step("test-stores", SLOW, 120, skips=""),
    Step("test-nfs", SLOW, 240, skips=""),
    Step("test-trl", SLOW, 240, make="SHORT=1"),
    Step("test-trainers", SLOW, 360, make="SHORT=1"),
    Step("test-launchers", SLOW, 120, skips=""),
    Step("test-report", SLOW, 120, skips=""),
    Step("test-nemo-gym", SLOW, 120, make="SHORT=1", skips="nemo_gym 0.4 has no"),
    Step("test-nemo-gym-newest", SLOW, 150, make=NEW_PYTHON, skips=""),
    Step("test-lowest", SLOW, 300, args="--one-in 8", skips=BASE),
    Step("test-py314", SLOW, 360, args="--one-in 8", skips=BASE),
    Step("test-newest", RELEASE, 960, skips=BASE),
    Step("test-vllm", RELEASE, 600, skips=""),
    Step("test-latest", RELEASE, 2100, make=NEW_PYTHON),
)
SLOW_SUITES_PER_RUN = 3


def plan(steps: Sequence[Step], round_number: int) -> list[Step]:
    """Return the steps of an ordinary run, in order.

    One slow suite has its turn. It is required, so that even the longest cannot starve. Each of n
    slow suites has one turn in any n successive rounds, because the stride has no divisor in common
    with n.
    """
    tiers = {tier: [step for step in steps if step.tier is tier] for tier in Tier}
    slow = tiers[SLOW]
    stride = next(n for n in itertools.count(SLOW_SUITES_PER_RUN) if math.gcd(n, len(slow)) == 1)
    turn = round_number * stride % len(slow)
    first, *others = slow[turn:] + slow[:turn]
    return [*tiers[REQUIRED], replace(first, tier=REQUIRED), *others]
