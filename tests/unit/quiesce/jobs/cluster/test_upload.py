"""Which files of a project reach the nodes."""

from quiesce.jobs.cluster import upload


def test_a_package_arrives_with_its_data_and_whatever_stays_is_named(tmp_path, monkeypatch, caplog):
    sent = ["train.py", "grader/__init__.py", "grader/cases/a.txt", "envs/maze.py", "envs/map.json"]
    sent += ["big/__init__.py"]
    stays = ["prompt.txt", ".env", "grader/.env", "data/a.csv", "run/a.py", "big/weights.bin"]
    stays += ["venv/pyvenv.cfg", "venv/bin/a.py"]
    project = tmp_path / "project"
    for name in sent + stays:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text("x" * (200 if name.endswith(".bin") else 1))
    (project / "grader/cases/loop").symlink_to(project / "grader")
    monkeypatch.setattr(upload, "MAX_BYTES", 100)

    target = tmp_path / "target"
    upload.copy_project([project, project], target, project / "run")
    assert {str(path.relative_to(target)) for path in target.rglob("*.*")} == set(sent)
    assert [record.args[0] for record in caplog.records] == ["big", ".env, data, prompt.txt"]
