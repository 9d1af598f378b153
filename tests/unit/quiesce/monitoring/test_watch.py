"""`status()`, `status.json`, `attempts.jsonl` and the progress line that is logged during waits."""

from __future__ import annotations

import asyncio
import json
import logging
import resource
import shutil
import threading
from collections.abc import Mapping
from io import FileIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce import Aborted, Attempt, Engine, MemoryStore, Saved, Skipped
from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.checks.virtual_time import run
from quiesce.cli import main as cli
from quiesce.fsm.tables.save import SAVE
from quiesce.monitoring import history, watch
from tests.unit.quiesce.monitoring.support import CONFIG, OnDisk, engine, written


def test_status_reports_pending_rollouts_the_time_left_and_the_next_state(tmp_path: Path) -> None:
    async def main() -> None:
        made, gym = engine(tmp_path)
        gym.fault("drain", Fault.late(20))
        save = asyncio.create_task(made.save())
        await asyncio.sleep(5.5)
        for status in (made.status(), written(tmp_path)):
            now: Any = status["now"]
            assert (now["operation"], now["state"]) == ("save", SAVE.state_of("drain").name)
            assert now["step"] == "drain"
            assert list(now["waiting"]["gym"]) == ["p2_g1", "p3_g0"]
            assert now["then"] == "aborting"
            assert 0 < now["left_s"] < 60
        assert isinstance(await save, Saved)
        assert written(tmp_path)["now"] is None
        assert written(tmp_path)["last"]["outcome"] == "saved"

    run(main())


class NeverReady(MemoryParticipant):
    async def preflight(self, attempt: Attempt) -> None:
        attempt.waiting_for(["sandbox 7"])
        await asyncio.sleep(1000)


def test_a_participant_that_is_stuck_in_preflight_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def main() -> None:
        made = Engine(CONFIG, OnDisk(tmp_path), [NeverReady("gym")])
        save = asyncio.create_task(made.save())
        await asyncio.sleep(20.5)
        cli(["status", str(tmp_path)])
        skipped = await save
        assert isinstance(skipped, Skipped)
        assert skipped.detail == "preflight took longer than 60 s: waited for gym (sandbox 7)"
        assert made.status()["now"] is None

    run(main())
    first, second, _ = capsys.readouterr().out.splitlines()
    assert first.endswith("idle (preflight) for 20.0 s")
    assert second == "  waiting for gym: sandbox 7"


def test_status_names_a_participant_not_yet_released_from_the_last_save(tmp_path: Path) -> None:
    """The release is sent again before the next save, which has to wait for it (S6)."""

    async def main() -> None:
        made, gym = engine(tmp_path)
        gym.fault("resume", *[Fault.hang()] * (CONFIG.resume_attempts + 1))
        await made.save()
        again = asyncio.create_task(made.save())
        await asyncio.sleep(5)
        now: Any = made.status()["now"]
        assert (now["step"], now["waiting"]) == ("preflight", {"gym": ("gym",)})
        await again

    run(main())


def test_the_reported_deadline_of_a_release_covers_all_its_retries(tmp_path: Path) -> None:
    async def main() -> None:
        made, gym = engine(tmp_path)
        gym.fault("resume", Fault.late(20))
        save = asyncio.create_task(made.save())
        await asyncio.sleep(5)
        now: Any = made.status()["now"]
        assert now["step"] == "resume"
        assert now["left_s"] == CONFIG.release_timeout_s - now["since_s"]
        await save

    run(main())


def test_pending_participants_are_logged_every_ten_seconds(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        made, gym = engine(tmp_path)
        gym.fault("drain", Fault.late(35))
        await made.save()

    with caplog.at_level(logging.WARNING, "quiesce"):
        run(main())
    lines = [r.getMessage() for r in caplog.records if "still" in r.getMessage()]
    assert len(lines) == 3
    assert lines[0] == (
        "save-1-1 is still in step 'drain' after 10 s, waiting for gym (p2_g1, p3_g0). "
        "In 50 s it aborts."
    )


def test_staying_paused_is_reported_for_as_long_as_it_lasts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    async def main() -> None:
        made, _ = engine(tmp_path)
        await made.save(then="stay_paused")
        await asyncio.sleep(25.5)
        assert written(tmp_path)["now"]["state"] == "staying"
        assert cli(["status", str(tmp_path)]) == 0
        await made.let_go()
        await asyncio.sleep(2)
        assert written(tmp_path)["now"] is None

    run(main())
    assert "everyone is paused until Engine.let_go()" in caplog.text
    assert "staying (stay)" in capsys.readouterr().out


def test_history_has_a_line_for_each_outcome(tmp_path: Path) -> None:
    async def main() -> None:
        made, gym = engine(tmp_path)
        await made.save()
        gym.fault("commit", Fault.refuse("busy"))
        await made.save()
        with made.hold_off("evaluation"):
            await made.save()
        await made.restore()
        await made.restore(until="gym_restored")

    run(main())
    history = [json.loads(line) for line in (tmp_path / "attempts.jsonl").read_text().splitlines()]
    assert [entry["outcome"] for entry in history] == [
        "saved", "aborted", "skipped", "restored", "handed_over",
    ]  # fmt: skip
    assert (history[1]["reason"], history[1]["code"]) == ("refused", "busy")
    assert history[2]["reason"] == "held_off"


def test_after_a_split_restore_only_the_second_process_writes_the_status(tmp_path: Path) -> None:
    async def main() -> None:
        first, gym = engine(tmp_path)
        await first.save()
        token = await first.restore(until="gym_restored")
        disk = first.store.disk  # type: ignore[attr-defined]
        store = OnDisk(tmp_path, disk)
        second = Engine(CONFIG, store, [gym])
        await second.restore(token)
        after = written(tmp_path)
        assert after["last"]["outcome"] == "restored"
        await asyncio.sleep(5)
        await first.let_go()
        await asyncio.sleep(5)
        assert written(tmp_path) == after

    run(main())


def test_an_unwritable_status_file_does_not_stop_a_save(tmp_path: Path) -> None:
    async def main() -> None:
        made, _ = engine(tmp_path / "root")
        (tmp_path / "root").mkdir()
        (tmp_path / "root" / "status.json").mkdir()
        assert isinstance(await made.save(), Saved)

    run(main())


def test_an_unwritable_history_file_does_not_stop_a_save(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """On a full disk, `save` still returns its outcome, which goes to the log instead (S9)."""
    (tmp_path / "attempts.jsonl").symlink_to("/dev/full")

    async def main() -> None:
        made, _ = engine(tmp_path)
        assert isinstance(await made.save(), Saved)

    run(main())
    assert "cannot write attempts.jsonl" in caplog.text
    assert '"outcome": "saved"' in caplog.text


def test_status_on_a_full_disk_warns_that_it_may_be_stale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run(engine(tmp_path)[0].save())
    assert cli(["status", str(tmp_path)]) == 0
    assert "is full" not in capsys.readouterr().out
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    assert cli(["status", str(tmp_path)]) == 0
    assert "is full (4 kB left): this may be an old status" in capsys.readouterr().out


def test_a_status_that_does_not_fit_on_disk_leaves_the_previous_one_intact(tmp_path: Path) -> None:
    async def main() -> None:
        made, _ = engine(tmp_path)
        await made.save()
        before, (soft, hard) = written(tmp_path), resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (10, hard))
        try:
            await made.save()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert written(tmp_path) == before

    run(main())


def test_a_history_line_is_written_completely_or_not_at_all(tmp_path: Path) -> None:
    history = tmp_path / "attempts.jsonl"
    history.write_text("{}\n")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)

    async def main() -> None:
        made, _ = engine(tmp_path)
        resource.setrlimit(resource.RLIMIT_FSIZE, (history.stat().st_size + 10, hard))
        try:
            assert isinstance(await made.save(), Saved)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert history.read_text() == "{}\n"
        assert isinstance(await made.save(), Saved)

    run(main())
    first, second = map(json.loads, history.read_text().splitlines())
    assert (first, second["outcome"]) == ({}, "saved")


def test_a_history_line_truncated_by_a_power_cut_does_not_damage_other_lines(
    tmp_path: Path,
) -> None:
    path = tmp_path / "attempts.jsonl"
    path.write_text('{}\n{"outcome": "sav')
    run(engine(tmp_path)[0].save())
    first, _, last = path.read_text().splitlines()
    assert (first, json.loads(last)["outcome"]) == ("{}", "saved")


def test_the_history_file_is_rotated_at_its_size_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Queries read both the rotated file and the new one."""
    monkeypatch.setattr(history, "LIMIT_BYTES", 5_000)

    async def main() -> list[str]:
        made, _ = engine(tmp_path)
        return [(await made.save()).snapshot for _ in range(20)]  # type: ignore[union-attr]

    saved = run(main())
    files = [tmp_path / "attempts.jsonl.1", tmp_path / "attempts.jsonl"]
    lines = [json.loads(line) for path in files for line in path.read_text().splitlines()]
    assert [line["snapshot"] for line in lines] == saved[-len(lines) :]
    assert all(path.stat().st_size < 2 * 5_000 for path in files)
    told = history.snapshot_logs(tmp_path)
    assert sorted(told) == [line["snapshot"] for line in lines]
    assert all(each.durable for each in told.values())
    older = lines[0]["snapshot"]
    assert history.save_entry(tmp_path, older) == lines[0]
    files[1].unlink()
    assert history.save_entry(tmp_path, None) == lines[len(files[0].read_text().splitlines()) - 1]


class Blocks(MemoryParticipant):
    """A participant whose commit blocks the event loop for 40 s."""

    async def commit(self, attempt: Attempt) -> Mapping[str, int]:
        loop: Any = asyncio.get_running_loop()
        loop._advance(loop.time() + 40)
        return await super().commit(attempt)


def test_a_blocked_event_loop_is_reported_along_with_the_affected_participant(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        made = Engine(CONFIG, OnDisk(tmp_path), [MemoryParticipant("gym"), Blocks("judge")])
        outcome = await made.save()
        assert isinstance(outcome, Aborted)
        assert "gym" in outcome.cause.detail
        # The health check was due 1 s into the 40 s block.
        assert written(tmp_path)["last"]["event_loop_blocked_s"] == 39.0
        await made.save()
        assert caplog.text.count("something blocked the event loop for 39 s") == 2

    run(main())


def test_a_disk_that_hangs_stops_neither_saves_nor_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Deadlines and leases depend on the event loop. Writing resumes once the disk recovers."""
    back, opened = threading.Event(), watch._open_with_mode

    def hangs(*arguments: Any) -> FileIO:
        if not back.wait(10):  # The engine is waiting for this write, so avoid a deadlock.
            back.set()
        return opened(*arguments)

    def hang_from_now_on(_: object) -> None:
        """Listeners run just before the history is written, so no other write is in flight."""
        monkeypatch.setattr(watch, "HANGS_S", 0.0)
        monkeypatch.setattr(watch, "_open_with_mode", hangs)

    async def main() -> None:
        made, _ = engine(tmp_path)
        made._watch.listeners.append(hang_from_now_on)
        assert isinstance(await made.save(), Saved)
        assert isinstance(await made.save(), Saved)
        made._watch.listeners.remove(hang_from_now_on)
        back.set()
        made._watch._disk._last.join()
        monkeypatch.setattr(watch, "HANGS_S", 60.0)
        assert isinstance(await made.save(), Saved)

    run(main())
    assert caplog.text.count("disk hangs") == 2
    # The write that hung completes. The entry that arrived during the hang is only in the log.
    assert [line["snapshot"][-1] for line in history.save_entries(tmp_path)] == ["3", "1"]


def test_a_store_that_is_slow_to_open_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def late(self: MemoryStore) -> None:
        await asyncio.sleep(20)
        await opens(self)

    opens = MemoryStore.open
    monkeypatch.setattr(MemoryStore, "open", late)

    async def main() -> None:
        assert isinstance(await engine(tmp_path)[0].save(), Saved)

    run(main())
    assert "waiting for the store" in caplog.text
