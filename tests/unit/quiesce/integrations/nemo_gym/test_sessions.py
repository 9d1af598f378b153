"""A server's per-session state is found and saved. Unsavable state is refused by name."""

from __future__ import annotations

import contextlib
import re
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import httpx
import pytest

from quiesce.integrations.nemo_gym import checkpointed_nemo_server, sessions_of
from quiesce.integrations.nemo_gym.inventory import StateWalker
from quiesce.integrations.nemo_gym.sessions import Dictionaries, report_sessions
from quiesce.integrations.nemo_gym.wrapping import NemoSettings, resource_server
from quiesce.participants.gym.protocol import wire

HELPERS = """
NOTES = {}

def session_of(request):
    return request.session["session_id"]
"""
APP = """
from starlette.applications import Starlette
from starlette.responses import JSONResponse

NOTES = {}

class Store:
    __slots__ = ("notes",)

class Server:
    of_class = {}

    def __init__(self):
        self.first, self.second, self.flags, self.log, self.free = {}, {}, set(), [], [1, 2]
        self.tables, self.late, self.tickets = {"notes": {}}, None, 0
        self.store = Store()
        self.store.notes = {}

    def setup_webserver(self):
        enclosed = {}

        async def tool(request):
            sid = SESSION
            self.first[sid] = said = len(enclosed)
            EDIT
            return JSONResponse(said)

        app = Starlette()
        app.state.notes = {}
        app.add_route("/tool", tool, methods=["POST"])
        return app
"""
FROM_REQUEST = 'request.session["session_id"]'


class Process:
    """A stock server with one line edited, loaded from its own fresh modules."""

    def __init__(self, stock: type[Any], root: Path, sessions: Any) -> None:
        self.server = stock()
        self.server.config = SimpleNamespace(name="tools")
        app = self.server.setup_webserver()
        report_sessions(app)

        async def with_session(scope: Any, receive: Any, send: Any) -> None:
            session = {"session_id": scope["query_string"].decode()}
            await app({**scope, "session": session}, receive, send)

        saves = sessions_of(stock) if sessions is None else sessions
        settings = NemoSettings(root, "secret", None, None)
        self.ours = resource_server(self.server, with_session, settings, saves, fastapi=app)
        self.codec: Any = self.ours.inner

    async def call(self, who: str = "a", *, marked: bool = True) -> Any:
        headers = {wire.ROLLOUT: who} if marked else {}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.ours.inner)) as http:
            return (await http.post(f"http://tools/tool?id-{who}", headers=headers)).json()


Start = Callable[..., Process]


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Start:
    def module(name: str, source: str) -> Any:
        made = ModuleType(f"resources_servers.{name}")
        monkeypatch.setitem(sys.modules, made.__name__, made)
        exec(source, vars(made))
        return made

    def started(
        edit: str = "", name: str = "blackjack", sessions: Any = None, sid: str = FROM_REQUEST
    ) -> Process:
        app = module(f"{name}.app", APP.replace("EDIT", edit).replace("SESSION", sid))
        if "helpers" in edit + sid:
            app.helpers = module(f"{name}.helpers", HELPERS)
        return Process(app.Server, tmp_path, sessions)

    return started


def counting(place: str) -> str:
    return f"said = {place}[sid] = {place}.get(sid, 0) + 1"


@pytest.mark.parametrize(
    "place",
    [
        "self.second", "self.of_class", "self.store.notes", "self.tables['notes']", "NOTES",
        "helpers.NOTES", "enclosed", "request.app.state.notes",
    ],
)  # fmt: skip
async def test_a_dictionary_that_a_user_added_is_saved(start: Start, place: str) -> None:
    old = start(counting(place))
    assert [await old.call(who) for who in "aab"] == [1, 2, 1]
    saved = old.codec.export_session("a")
    new = start(counting(place))
    new.codec.import_session("a", saved)
    assert new.codec.export_session("a") == saved
    assert [await new.call(who) for who in "ab"] == [3, 1]
    new.codec.drop_session("a")
    assert [await new.call(who) for who in "ab"] == [1, 2]


async def test_a_set_of_session_ids_is_saved(start: Start) -> None:
    old, new = start("self.flags.add(sid)"), start()
    await old.call()
    new.codec.import_session("a", old.codec.export_session("a"))
    assert new.server.flags == {"id-a"}
    new.codec.drop_session("a")
    assert new.server.flags == set()


async def test_a_reassigned_dictionary_is_saved_with_its_current_contents(start: Start) -> None:
    old, new = start("self.second = {sid: self.second.get(sid, 0) + 1}"), start()
    for count in (1, 2):
        await old.call()
        new.codec.import_session("a", old.codec.export_session("a"))
        assert new.server.second == {"id-a": count}


@pytest.mark.parametrize(
    ("edit", "name"),
    [
        ("self.second[sid, 'draft'] = [1]", "second"),
        ("self.first[sid + ':draft'] = 1", "first"),
        ("self.log.append({'by': sid})", "log"),
        ("self.free.pop()", "free"),
        ("self.late = [sid]", "late"),
        ("NOTES['an id of its own'] = 1", "resources_servers.blackjack.app:NOTES"),
        ("self.database.execute('INSERT INTO notes VALUES (?)', [sid])", "database"),
    ],
)
async def test_state_that_is_not_keyed_by_session_is_refused_by_name(
    start: Start, edit: str, name: str
) -> None:
    process = start(edit)
    with contextlib.closing(sqlite3.connect(":memory:")) as process.server.database:
        process.server.database.execute("CREATE TABLE notes (session)")
        await process.call()
        with pytest.raises(ValueError, match=rf"changes to `{name}` belong to\. Keep"):
            process.codec.export_session("a")


async def test_unmarked_callers_and_calls_in_flight_do_not_fail_an_export(start: Start) -> None:
    process = start("said = self.during() if sid == 'id-b' else 0")
    process.server.during = lambda: process.codec.export_session("a")
    await process.call()
    await process.call("somebody", marked=False)
    assert list(await process.call("b")) == ["id-a"]


async def test_a_number_shared_by_all_sessions_causes_one_warning(start: Start, caplog) -> None:
    process = start("self.tickets += 1")
    for _ in range(2):
        await process.call()
        process.codec.export_session("a")
    (warning,) = caplog.messages
    assert "`tickets` is a number that all sessions share" in warning


async def test_listed_dictionaries_are_saved_and_unlisted_ones_cause_a_warning(
    start: Start, caplog
) -> None:
    edit = "self.store.notes[sid] = 1; self.second[sid] = lambda: 1; self.log.append(1)"
    old, new = (start(edit, sessions=("first", "store.notes")) for _ in range(2))
    await old.call()
    new.codec.import_session("a", old.codec.export_session("a"))
    assert (new.server.store.notes, new.server.second) == ({"id-a": 1}, {})
    (warning,) = caplog.messages
    assert "`second` has entries by session id, and is not saved" in warning


async def test_an_import_reports_a_dictionary_that_the_new_process_lacks(start: Start) -> None:
    old = start("self.late = {sid: 1}")
    await old.call()
    with pytest.raises(ValueError, match="Server has no dictionary `late`"):
        start().codec.import_session("a", old.codec.export_session("a"))


@pytest.mark.parametrize("sid", [FROM_REQUEST, "helpers.session_of(request)"])
def test_a_stateless_server_that_was_given_sessions_saves_them(start: Start, sid: str) -> None:
    assert start(name="mcqa", sid=sid).ours.mode == "export"


async def test_a_stateless_server_that_keeps_state_causes_a_warning(start: Start, caplog) -> None:
    process = start(name="mcqa", sid="'an id of its own'")
    await process.call()
    assert process.ours.mode == "stateless"
    assert "`first` changes between calls" in caplog.text


async def test_one_walk_serves_all_sessions_of_a_pause(start: Start, monkeypatch) -> None:
    process, walk, walks = start(), StateWalker.walk, []
    for who in "abc":
        await process.call(who)
    monkeypatch.setattr(StateWalker, "walk", lambda *given: walks.append(1) or walk(*given))
    for who in "abc":
        process.codec.export_session(who)
    assert len(walks) == 1


def test_a_bare_dictionary_name_for_sessions_is_refused() -> None:
    with pytest.raises(ValueError, match=re.escape("write sessions=('boards',)")):
        checkpointed_nemo_server(object, sessions="boards")


def test_a_session_refers_to_the_new_server_on_every_python() -> None:
    old, new = SimpleNamespace(games={}), SimpleNamespace(games={})
    old.games["id"] = [old]
    Dictionaries(new).import_session("id", Dictionaries(old).export_session("id"))
    assert new.games["id"][0] is new


@pytest.fixture(params=["lock", "file", "generator"])
def handle(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with (tmp_path / "log").open("w") as file:
        yield {"lock": threading.Lock(), "file": file, "generator": (_ for _ in ())}[request.param]


def test_an_unpicklable_value_is_reported_with_its_path_and_a_remedy(handle: Any) -> None:
    game: dict[str, Any] = {"score": 1}
    server = SimpleNamespace(games={"id": game})
    game["tools"] = [SimpleNamespace(game=game, server=server, handle=handle)]
    named = re.escape("`games[session_id]['tools'][0].handle` cannot be pickled")
    with pytest.raises(ValueError, match=f"{named}.*__getstate__"):
        Dictionaries(server).export_session("id")
