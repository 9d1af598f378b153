"""Demos begun by an earlier release resume every rollout, and apply every effect exactly once."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from attrs import evolve

from tests.assembled.options import NEMO_GYM, Options
from tests.nemo_gym.conftest import GYM_PYTHON
from tests.released import kept, named, unpack
from tests.released.demos import OPTIONS, RESTORED, Between

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("ray")]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("archive", kept("demos/*"), ids=named)
def test_a_demo_saved_by_a_release_resumes_and_finishes(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    options = Options.read(tmp_path / OPTIONS)
    if options.env.startswith(NEMO_GYM):
        if GYM_PYTHON not in os.environ:
            pytest.skip("needs nemo_gym: run by make test-nemo-gym")
        options = evolve(options, gym_python=os.environ[GYM_PYTHON])
    if options.data_plane == "transfer_queue":
        pytest.importorskip("transfer_queue")
    demo = Between(options, tmp_path)
    with demo.alive(1):
        assert demo.restored() == json.loads((tmp_path / RESTORED).read_text())
        demo.wait_for_trainer()
        audit = demo.audited()
    assert audit.problems == ()
    assert audit.figures.rollouts == options.rollouts
    assert audit.figures.effects_surviving == audit.figures.turns_finished
