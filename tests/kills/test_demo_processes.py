"""The demo's processes get unique ports, and none outlives the process that started it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quiesce.demo.processes import PORTS_EACH, free_ports, marked_pids

REPO = Path(__file__).parents[2]
ASKS = f"from quiesce.demo.processes import free_ports; print(*free_ports({PORTS_EACH // 2}))"


def test_a_port_is_not_allocated_twice_even_before_it_is_bound() -> None:
    given = [port for _ in range(PORTS_EACH // 10) for port in free_ports(5)]
    for _ in range(5):
        said = subprocess.run(
            [sys.executable, "-c", ASKS],
            env=os.environ | {"PYTHONPATH": str(REPO)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        assert not set(map(int, said.split())) & set(given)
    assert len(set(given)) == len(given)


OWNER = """
import sys, time
from pathlib import Path
from quiesce.demo.processes import ProcessGroup, raise_on_first_signal
raise_on_first_signal()
group = ProcessGroup(Path(sys.argv[1]))
try:
    for name in "abc":
        group.start(name, "http.server", "0", env={})
    print(group.mark, flush=True)
    for _ in range(6000):  # A signal that comes just before a sleep does not end it.
        time.sleep(0.1)
finally:
    group.kill()
"""


@pytest.mark.parametrize("first", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_second_signal_does_not_interrupt_the_cleanup(
    tmp_path: Path, first: signal.Signals
) -> None:
    """`timeout` sends two signals within microseconds, and users press Ctrl-C repeatedly."""
    with subprocess.Popen(
        [sys.executable, "-c", OWNER, str(tmp_path)],
        env=os.environ | {"PYTHONPATH": str(REPO)},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as owner:
        assert owner.stdout is not None
        mark = owner.stdout.readline().strip()
        assert len(marked_pids(mark)) == 3
        for number in (first, signal.SIGTERM, signal.SIGINT, signal.SIGTERM):
            owner.send_signal(number)
    assert not marked_pids(mark)
