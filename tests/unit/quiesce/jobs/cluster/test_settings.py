import pytest

from quiesce import Job, RayCluster

JOB = {"agent": "agents:solve", "model": "http://localhost:9"}


@pytest.mark.parametrize(
    "cluster", ["", "slurm", "local", "ray://head:10001", "http://h:8265", True]
)
def test_a_job_rejects_an_invalid_cluster_address(tmp_path, cluster):
    with pytest.raises(ValueError, match="head:6379"):
        Job(tmp_path / "run", cluster=cluster, **JOB)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "value"),
    [("nodes", 0), ("nodes", "4"), ("cpus_per_worker", -1), ("actor_options", {"max_restarts": 3})],
)
def test_an_invalid_option_is_named(name, value):
    with pytest.raises(ValueError, match=name):
        RayCluster(**{name: value})
