"""The variables of a worker."""

import os

import pytest

from quiesce.jobs.launching.interpreter import HASH_SEED, InterpreterSettings
from quiesce.jobs.workers import users_keys, variables
from quiesce.jobs.workers.hosted_api import NO_KEY
from quiesce.jobs.workers.users_keys import DEFAULT_KEY
from quiesce.jobs.workers.variables import ModelAccess


@pytest.fixture(autouse=True)
def _undo_changes(monkeypatch):
    monkeypatch.setattr(os.environ, "__class__", type(os.environ))
    monkeypatch.setattr(variables, "_left_behind", set())


def test_the_placeholder_key_gives_way_to_a_real_one(monkeypatch):
    monkeypatch.setenv(DEFAULT_KEY, "")
    ModelAccess([], None).install()
    assert os.getenv(DEFAULT_KEY) == NO_KEY
    assert os.environ.setdefault(DEFAULT_KEY, "real") == "real"
    assert os.environ.setdefault(DEFAULT_KEY, "later") == "real"
    assert DEFAULT_KEY in os.environ


def test_the_placeholder_is_found_unless_a_dotenv_file_has_a_key(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(DEFAULT_KEY, "")
    ModelAccess([], None).install()
    assert DEFAULT_KEY in os.environ
    (tmp_path / ".env").write_text(f"{DEFAULT_KEY}=real\n")
    assert DEFAULT_KEY not in os.environ


@pytest.mark.parametrize(
    ("content", "value"),
    [
        (b"A=x\nB=${A}y\nMINE=${B}z", "xyz"),
        (b"MINE=${QUIESCE_UNSET:-x}", "x"),
        (b"EXPORTED=file\nMINE=${EXPORTED}", "environment"),
        (b"MINE=x\nMINE=", ""),
        (b"MINE='two words' # note\r\n", "two words"),
        (b'NOTE="a\nMINE=x\n"', ""),
        (b"# caf\xe9\nMINE=x", "x"),
        ("MINE=x\r\n".encode("utf-16"), "x"),
    ],
)
def test_a_dotenv_file_gives_the_values_of_load_dotenv(monkeypatch, tmp_path, content, value):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EXPORTED", "environment")
    (tmp_path / ".env").write_bytes(content)
    assert users_keys.users_value("MINE") == value
    assert "MINE" not in os.environ


def test_a_line_that_sets_no_variable_is_reported_once(monkeypatch, tmp_path, caplog):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("MINE=x\nsource other.sh\n")
    assert users_keys.dotenv_values() == users_keys.dotenv_values() == {"MINE": "x"}
    [record] = caplog.records
    assert "line 2" in record.getMessage()


def test_reading_a_variable_that_only_the_trainer_has_warns_once(caplog):
    variables.warn_when_read(["GRADER_STRICT", "NEVER_READ", "PATH"])
    for name in ("GRADER_STRICT", "GRADER_STRICT", "NOWHERE_SET", "PATH"):
        os.getenv(name)
    assert [record.args for record in caplog.records] == [("GRADER_STRICT",)]


@pytest.mark.parametrize(
    ("trainer", "node", "seed"), [("", "", "0"), ("7", "", "7"), ("", "8", "8")]
)
def test_the_hash_seed_is_fixed_unless_the_user_has_set_one(monkeypatch, trainer, node, seed):
    monkeypatch.setenv(HASH_SEED, trainer)
    settings = InterpreterSettings()
    monkeypatch.setenv(HASH_SEED, node)
    assert settings.environment()[HASH_SEED] == seed
