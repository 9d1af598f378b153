"""Real processes with a write-ahead log, killed at random moments."""

import json
import random
import subprocess
import sys

from tests.fresh import REPOSITORY
from tests.unit.participants.local import killed_job

KILLS = 3


def test_no_finished_turn_is_regenerated_or_changed_after_sigkill(tmp_path):
    turns = {}
    for calls in [*(random.randint(1, 30) for _ in range(KILLS)), None]:
        command = [sys.executable, "-m", killed_job.__name__, str(tmp_path)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=REPOSITORY) as process:
            made = 0
            for event, name, turn, *content in map(json.loads, process.stdout):
                if event == "got":
                    assert turns.setdefault((name, turn), content) == content
                    continue
                assert (name, turn) not in turns
                if (made := made + 1) == calls:
                    process.kill()
    assert process.returncode == 0
    assert len(turns) == killed_job.ROLLOUTS * killed_job.TURNS
