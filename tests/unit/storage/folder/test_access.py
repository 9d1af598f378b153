"""Access to a root: one setting determines the permissions of everything in it (F7)."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import shutil
import stat
import tempfile
import traceback
import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import get_args

import pytest

from quiesce import Config, Engine
from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.ports.outcome import Saved
from quiesce.storage.disk import durable
from quiesce.storage.folder import access as access_module
from quiesce.storage.folder.access import (
    MODES,
    Access,
    access_warnings,
    exposure_warning,
    infer_access,
)
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.parts.part import PartFolder
from tests.folders import PART, folders, gone_on, root_with, save

NEEDS_ROOT = "needs root, to be several users"
TEAM, ALICE, BOB = 60_000, 50_001, 50_002  # TEAM is not the primary group of either user.
EXPECTED = {"private": (0o700, 0o600), "group": (0o2750, 0o640), "group_write": (0o2770, 0o660)}


@contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


def modes(root: Path) -> tuple[dict[str, int], dict[str, int]]:
    """Return the modes of the folders (including the root) and of the files, by relative path."""
    found: tuple[dict[str, int], dict[str, int]] = ({}, {})
    for path in [root, *root.rglob("*")]:
        mode = stat.S_IMODE(path.lstat().st_mode)
        found[0 if path.is_dir() else 1][path.relative_to(root).as_posix()] = mode
    return found


async def filled(root: Path, access: Access) -> None:
    """Fill a root with an engine's files, a Gym server's part and a part that third-party code
    wrote."""
    engine = Engine(Config(), FolderStore(root, access=access), [MemoryParticipant("one")])
    assert isinstance(await engine.save(), Saved)
    await engine.close()
    store = await gone_on_any(root, access)
    await save(store)
    draft = await store.begin(await store.fence())
    async with draft.part("foreign") as part:
        (part.path / "inner").mkdir(mode=0o755)
        (part.path / "inner/rows.pkl").write_bytes(b"x")
        part.adopt()
    await store.close()


async def gone_on_any(root: Path, access: Access) -> FolderStore:
    store = FolderStore(root, access=access)
    await store.open()
    await store.restored(None)
    return store


@pytest.mark.parametrize("mask", [0o000, 0o022, 0o077])
@pytest.mark.parametrize("access", get_args(Access))
def test_the_access_setting_determines_every_mode_in_a_root(
    tmp_path: Path, access: Access, mask: int
) -> None:
    with umask(mask):
        asyncio.run(filled(tmp_path / "root", access))
    directories, files = modes(tmp_path / "root")
    wanted_directory, wanted_file = EXPECTED[access]
    assert {name: mode for name, mode in directories.items() if mode != wanted_directory} == {}
    assert {name: mode for name, mode in files.items() if mode != wanted_file} == {}
    said = {"lock", "root.json", "attempts.jsonl", "status.json", "lineage/incarnation_000001"}
    assert said < files.keys()
    assert any(name.endswith("inner/rows.pkl") for name in files)
    assert any(name.endswith(f"{PART}/continuations.jsonl") for name in files)


def test_access_defaults_to_private_and_rejects_unknown_values() -> None:
    assert FolderStore("/nowhere").access == "private"
    with pytest.raises(ValueError, match="access must be one of private, group, group_write"):
        FolderStore("/nowhere", access="everybody")  # type: ignore[arg-type]


@pytest.mark.parametrize("access", get_args(Access))
def test_setgid_is_preserved_and_files_get_the_roots_group(tmp_path: Path, access: Access) -> None:
    root = tmp_path / "root"
    root.mkdir()
    if os.geteuid() == 0:
        os.chown(root, -1, TEAM)
    root.chmod(0o2770)
    group = root.stat().st_gid
    asyncio.run(filled(root, access))
    directories, _ = modes(root)
    del directories["."]  # The root folder itself belongs to the operator.
    assert set(directories.values()) == {EXPECTED[access][0] | stat.S_ISGID}
    assert {path.stat().st_gid for path in root.rglob("*")} == {group}
    assert stat.S_IMODE(root.stat().st_mode) == 0o2770


async def test_changing_access_updates_the_modes_of_the_files_that_every_start_needs(
    tmp_path: Path,
) -> None:
    """Existing snapshots keep their modes, so the same users as before can read them."""
    root = tmp_path / "root"

    await (await root_with(root, 1)).close()
    before = modes(root)
    for access in ("group_write", "private"):
        store = FolderStore(root, access=access)
        await store.open()
        await store.close()
        directories, files = modes(root)
        directory, file = EXPECTED[access]
        assert directories["lineage"] & 0o777 == directory & 0o777
        shared = {files["lock"], files["root.json"]}
        shared |= {mode for name, mode in files.items() if name.startswith("lineage/")}
        assert shared == {file}
        kept = {k: v for k, v in files.items() if k.startswith("snapshot")}
        assert kept.items() <= before[1].items()


def test_the_contents_of_a_folder_without_setgid_are_private(tmp_path: Path) -> None:
    """Group bits count only with setgid, because an ordinary folder gets them from the umask."""
    folder = "tmp_000001-000001_0123abcd"
    (tmp_path / folder).mkdir()
    (tmp_path / folder).chmod(0o775)
    with PartFolder(tmp_path, folder, PART) as part:
        part.document("state", {})
    directories, files = modes(tmp_path / folder)
    assert {mode for name, mode in directories.items() if name != "."} == {0o700}
    assert set(files.values()) == {0o600}


def test_opening_a_folder_that_another_server_is_creating_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = "tmp_000001-000001_0123abcd"
    (tmp_path / folder).mkdir()
    opened, refused = durable._open_below, [True]

    def narrow(root: Path, parts: tuple[str, ...], make_from: int | None) -> int:
        if refused and refused.pop():
            raise PermissionError(13, "Permission denied", str(root))
        return opened(root, parts, make_from)

    monkeypatch.setattr(durable, "_open_below", narrow)
    with PartFolder(tmp_path, folder, PART) as part:
        part.document("state", {})
    assert [entry.path for entry in part.files] == [f"{PART}/state.json"]


def test_a_folder_does_not_inherit_the_mode_of_a_half_created_parent(tmp_path):
    draft = tmp_path / "tmp_000001-000001_0123abcd"
    (draft / "gym").mkdir(0o750, parents=True)
    draft.chmod(0o2770)
    with PartFolder(tmp_path, draft.name, "gym/agent/a0"):
        assert (draft / "gym/agent").stat().st_mode & 0o7777 == 0o2770


# -- what is there already ------------------------------------------------------------------------


def root_of(mode: int, uid: int = ALICE) -> os.stat_result:
    return os.stat_result((stat.S_IFDIR | mode, 0, 0, 2, uid, TEAM, 0, 0, 0, 0))


@pytest.mark.parametrize(
    ("mode", "access", "uid", "said"),
    [
        (0o700, "private", ALICE, None),
        (0o2770, "private", BOB, f"uid {ALICE} .*mode 2770, .* uid {BOB}.*access='group'"),
        (0o2750, "group", ALICE, None),
        (0o2770, "group_write", BOB, None),
        (0o700, "group", ALICE, rf"mode 0700, group gid {TEAM}: chmod g\+rxs"),
        (0o2750, "group_write", ALICE, r"chmod g\+w it"),
    ],
)
def test_a_root_that_does_not_match_the_access_gets_a_warning_with_the_fix(
    mode: int, access: Access, uid: int, said: str | None
) -> None:
    found = access_warnings(root_of(mode), access, uid)
    if said is None:
        assert found == []
    else:
        (why,) = found
        assert re.search(said, why)


def test_a_group_writable_root_is_fine_with_group_write_or_a_private_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In other cases, a root that its group can write to gets a warning."""
    root = tmp_path / "root"
    root.mkdir()
    root.chmod(0o2770)
    for of_one in (True, False):
        monkeypatch.setattr(access_module, "_has_private_group", lambda _, of_one=of_one: of_one)
        said = exposure_warning(root, "private", signed=False)
        assert (f"others may write to {root} (mode 2770)" in said) is not of_one
        assert exposure_warning(root, "group_write", signed=False) == ""
    assert f"chmod 2750 {root}" in exposure_warning(root, "group", signed=True)
    assert infer_access(root) == "private"
    for access, (_, mode) in EXPECTED.items():
        (root / "root.json").touch()
        (root / "root.json").chmod(mode)
        assert infer_access(root) == access


def test_open_warns_about_the_roots_mode_and_does_not_change_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        store = FolderStore(tmp_path, access="group_write")
        await store.open()
        await store.close()

    tmp_path.chmod(0o700)
    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        asyncio.run(main())
    assert "chmod g+rwxs it" in caplog.text
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o700, "it is the operator's"


# -- several users --------------------------------------------------------------------------------


@pytest.fixture
def shared() -> Iterator[Path]:
    """A team folder that every user can reach, unlike pytest's own temporary folders."""
    if os.geteuid() != 0:
        pytest.skip(NEEDS_ROOT)
    place = Path(tempfile.mkdtemp(prefix="quiesce-team-"))
    try:
        place.chmod(0o755)
        (place / "root").mkdir()
        os.chown(place / "root", ALICE, TEAM)
        (place / "root").chmod(0o2770)
        yield place / "root"
    finally:
        shutil.rmtree(place)


def as_user(uid: int, does: Callable[[], Coroutine[None, None, None]]) -> str:
    """Run `does` in a child process as a team member. Return the text of its error, if any."""
    reader, writer = os.pipe()
    with warnings.catch_warnings():
        # Python 3.12 warns about forking a process that has threads.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        said = ""
        try:
            os.setgroups([TEAM])
            os.setgid(uid)
            os.setuid(uid)
            os.umask(0o022)
            asyncio.run(does())
        except BaseException as error:  # noqa: BLE001  handed to the parent
            said = f"{error!r}\n{traceback.format_exc()}"
        os.write(writer, said.encode()[:60_000])
        os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        said = pipe.read().decode()
    os.waitpid(child, 0)
    return said


def test_with_group_write_team_members_continue_from_each_others_snapshots(shared: Path) -> None:
    async def alice() -> None:
        await (await root_with(shared, 2, access="group_write")).close()

    async def bob() -> None:
        store = await gone_on(shared, access="group_write", keep_latest=1)
        await save(store)
        await store.prune()  # This deletes Alice's snapshots.
        await store.begin(await store.fence())  # Leave a draft behind for Alice to sweep.
        await store.close()

    async def alice_again() -> None:
        store = await gone_on(shared, access="group_write")
        await save(store)
        await store.close()

    for user, does in ((ALICE, alice), (BOB, bob), (ALICE, alice_again)):
        assert as_user(user, does) == ""
    owners = {path.name: path.stat().st_uid for path in shared.glob("snapshot_*")}
    assert owners == {"snapshot_000002-000002": BOB, "snapshot_000003-000002": ALICE}
    assert {path.stat().st_gid for path in shared.rglob("*")} == {TEAM}
    assert not [*shared.glob("t*_*")], "neither trash nor unpublished folders stay"


def test_a_server_of_another_user_writes_into_a_teams_snapshot(shared: Path) -> None:
    async def server() -> None:
        (draft,) = folders(shared, "tmp")
        with PartFolder(shared, draft, "gym/agent/bobs") as part:
            part.records("rows")({"row": 1})

    async def trainer() -> None:
        store = FolderStore(shared, access="group_write")
        await store.open()
        draft = await store.begin(await store.fence())
        with PartFolder(shared, draft.name, "gym/agent/alices") as part:
            part.records("rows")({"row": 1})
        await store.close()

    assert as_user(ALICE, trainer) == ""
    assert as_user(BOB, server) == ""
    (draft,) = shared.glob("tmp_*")
    directories, files = modes(draft)
    assert set(directories.values()) == {0o2770}
    assert set(files.values()) == {0o660}


def test_with_group_access_another_user_can_verify_but_not_open_the_root(shared: Path) -> None:
    async def alice() -> None:
        await (await root_with(shared, 1, access="group")).close()

    async def looks() -> None:
        verify_snapshot(shared / "snapshot_000001-000001")

    async def opens() -> None:
        await FolderStore(shared, access="group").open()

    assert as_user(ALICE, alice) == ""
    assert as_user(BOB, looks) == ""
    said = as_user(BOB, opens)
    assert said.startswith("PermissionError")
    assert f"owned by uid {ALICE} with mode 0640, but this process runs as uid {BOB}" in said
    assert "access='group_write'" in said


def test_another_user_cannot_read_a_private_root(shared: Path) -> None:
    async def alice() -> None:
        await (await root_with(shared, 1)).close()

    async def looks() -> None:
        verify_snapshot(shared / "snapshot_000001-000001")

    assert as_user(ALICE, alice) == ""
    assert as_user(BOB, looks).startswith("PermissionError")
    assert MODES["private"].directory == 0o700
