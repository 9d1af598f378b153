"""How the demo starts Ray. No cluster is started here."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from quiesce.demo import local_ray
from quiesce.demo.options import Options
from quiesce.demo.processes import DemoFailed
from quiesce.demo.supervisor import RAY_ATTEMPTS, Demo

pytestmark = pytest.mark.slow


def test_a_failed_start_is_retried_and_reported_without_a_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ray.py").write_text("raise Exception('The node timed out during startup.')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    demo = Demo(Options(policy="scripted"), tmp_path, print)
    with pytest.raises(DemoFailed, match=r"timed out during startup.\n.*--data-plane") as failed:
        demo.run()
    assert "Traceback" not in str(failed.value)
    assert (tmp_path / "logs" / "trainer.log").read_text().count("Traceback") == RAY_ATTEMPTS


def test_ray_does_not_query_a_cloud_metadata_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("ray")
    from ray._common.usage import usage_lib

    asked: list[bool] = []
    monkeypatch.setattr(usage_lib, "get_cloud_from_metadata_requests", lambda: asked.append(True))
    home = local_ray.private_home(tmp_path)["HOME"]
    usage_lib.get_cluster_config_to_report(f"{home}/ray_bootstrap_config.yaml")
    assert not asked
