"""The server entry points: the servers that they build, and their errors at startup."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")
pytest.importorskip("uvicorn", reason="the servers run on uvicorn (extra server)")

from quiesce.demo import servers
from quiesce.demo.options import Options
from quiesce.demo.spec import Spec
from quiesce.gym import HttpSink

NAMES = {"agent": "agent", "policy": "policy", "resource": "tools"}


@pytest.fixture
def spec(tmp_path: Path) -> Spec:
    """The spec of a demo whose trainer has started."""
    ports = dict.fromkeys(("upstream", "sink", *NAMES.values()), 1234)
    made = Spec(
        options=Options(policy="scripted", data_plane="memory"), folder=str(tmp_path),
        ray_folder="", token="secret", run_token="other", ports=ports,
    )  # fmt: skip
    made.places.make()
    made.places.sink.write_text("memory:http://127.0.0.1:4")
    made.write(made.places.spec)
    return made


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """Replace `serve` with a stub, and return the list of the arguments that it receives."""
    calls: list[tuple[Any, ...]] = []
    monkeypatch.setattr(servers, "serve", lambda *given: calls.append(given))
    return calls


@pytest.mark.parametrize("kind", sorted(servers.KINDS))
def test_each_kind_serves_on_loopback(kind: str, served: list[Any], spec: Spec) -> None:
    servers.main(str(spec.places.spec), NAMES[kind])
    assert [(host, port) for _, host, port in served] == [("127.0.0.1", 1234)]


def test_a_server_that_cannot_start_prints_a_one_line_error(
    served: list[Any], spec: Spec, capsys: pytest.CaptureFixture[str]
) -> None:
    spec.places.sink.write_text("nowhere")
    with pytest.raises(SystemExit, match="2"):
        servers.main(str(spec.places.spec), "policy")
    said = capsys.readouterr().err
    assert "a sink must be memory:URL or tq:HOST:PORT, not 'nowhere'" in said
    assert said.count("\n") == 1
    spec.places.effects.unlink()
    spec.places.effects.mkdir()
    with pytest.raises(SystemExit, match="2"):
        servers.main(str(spec.places.spec), "tools")
    assert "tools: the resource server can't start" in capsys.readouterr().err
    assert not served


def test_sinks_are_named_by_scheme() -> None:
    assert isinstance(servers.sink_at("memory:http://127.0.0.1:1", "secret"), HttpSink)
    for bad in ("", "memory:", "tq:", "http://127.0.0.1:1"):
        with pytest.raises(ValueError, match="a sink must be"):
            servers.sink_at(bad, "secret")
