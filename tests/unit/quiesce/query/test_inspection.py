"""`quiesce show` and `verify` cross-check the parts of a snapshot."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from quiesce import Config, Engine, FolderStore, MemoryParticipant, Restored
from quiesce.cli import main as cli
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.participants.controller.participant import Controller
from quiesce.participants.gym.participant import Gym
from quiesce.query import inspection
from quiesce.query.inspection import references, rehearse
from quiesce.storage.folder.reader import open_snapshot, read_manifest
from quiesce.storage.format.names import MANIFEST
from tests.crashes.forging import rewrite
from tests.crashes.saved_job import ThreeSpeeds, simulated
from tests.released import JSONL_ROOT

GYM = {"_needs": {"capture row": {"p0_g0/call-1": "p0_g0", "p1_g0/call-1": "p1_g0"}}}
LEDGER = {"_needs": {"training row": {"p2_g0": "p2_g0"}}, "_live": ["p0_g0", "p2_g0"]}
ROWS = {"_has": {"capture row": ["p0_g0/call-1"], "training row": ["p2_g0"]}}


def test_only_references_from_live_rollouts_are_counted() -> None:
    parts = {"gym": GYM, "controller": LEDGER, "data_plane": ROWS}
    assert references("s", parts) == {"capture row": 1, "training row": 1}


def test_without_a_ledger_every_reference_is_checked() -> None:
    with pytest.raises(SnapshotRejected, match=r"capture row p1_g0/call-1"):
        references("s", {"gym": GYM, "data_plane": ROWS})


@pytest.mark.parametrize(
    ("has", "who"),
    [
        ({"capture row": ["p0_g0/call-1"], "training row": []}, "controller"),
        ({"capture row": [], "training row": ["p2_g0"]}, "gym"),
    ],
)
def test_the_error_for_a_missing_row_names_the_part_that_refers_to_it(
    has: dict[str, list[str]], who: str
) -> None:
    parts = {"gym": GYM, "controller": LEDGER, "data_plane": {"_has": has}}
    with pytest.raises(SnapshotRejected, match=rf"'s' is refused: {who}: .* row "):
        references("s", parts)


async def test_third_party_participants_may_use_the_built_in_names(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Users who have their own environment are likely to call it "gym"."""

    parts = [MemoryParticipant(name) for name in ("gym", "controller", "data_plane")]
    engine = Engine(Config(), FolderStore(tmp_path), parts)
    await engine.save()
    await engine.close()
    assert cli(["verify", str(tmp_path)]) == 0
    assert cli(["show", str(tmp_path)]) == 0
    assert capsys.readouterr().out.count("no plugin here understands it") == 3


# -- who starts over -------------------------------------------------------------------------------

OTHER_RUN = "Gym's part is of another run"


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    """A real snapshot with four unfinished rollouts that continue after a restore."""
    root = shutil.copytree(JSONL_ROOT, tmp_path / "root")
    (snapshot,) = root.glob("snapshot_*")
    return snapshot


def leave_out(snapshot: Path, reasons: dict[str, str]) -> None:
    """Edit the manifest as if Gym had left these rollouts out at the cut."""
    rewrite(snapshot, MANIFEST, lambda said: said[0]["facts"]["gym"].update(restarts=reasons))


def test_show_and_restore_agree_on_which_rollouts_start_over(snapshot: Path) -> None:
    leave_out(snapshot, {"p1_g0": "not_parked"})
    rewrite(snapshot, "controller/ledger.jsonl", lambda entries: entries[4].update(attempt_index=3))
    shown = inspection.show(snapshot)
    assert shown["starts_over"] == {"p1_g0": "not_parked", "p2_g0": OTHER_RUN}
    standing = shown["parts"]["gym"]["rollouts"]
    assert [standing[name]["starts_over"] for name in ("p1_g0", "p1_g1")] == ["not_parked", None]

    async def restore() -> None:
        trainer = ThreeSpeeds(snapshot.parent).start_trainer()
        restored = await trainer.restore()
        assert isinstance(restored, Restored)
        assert restored.facts["controller"]["started_over"] == shown["starts_over"]
        await trainer.does(trainer.working)

    simulated(restore)


def test_rollouts_that_start_over_are_derived_from_the_known_parts(snapshot: Path) -> None:
    """A trainer may have its own ledger, and some parts may belong to plugins."""
    leave_out(snapshot, {"p1_g0": "not_parked"})
    manifest = read_manifest(snapshot)
    saved = open_snapshot(manifest, snapshot.parent)
    gym, controller = Gym.inspect(saved.part("gym")), Controller.inspect(saved.part("controller"))
    foreign = {"controller": manifest.facts["controller"], "data_plane": {"rows": 4}}
    for parts in (foreign, {"controller": controller}):
        assert rehearse(manifest, {**parts, "gym": gym}) == {"p1_g0": "not_parked"}
        assert rehearse(manifest, parts) == {}


def test_show_counts_rollouts_by_reason_if_many_start_over(
    snapshot: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shown = inspection.show(snapshot)
    assert "start over" not in "\n".join(inspection.lines(shown))
    shown["starts_over"] = {f"p{number}_g0": "not_parked" for number in range(11)}
    *_, head, counted, _ = inspection.lines(shown)
    assert (head, counted) == (
        "start over after a restore: 11",
        "  11: one of its calls outlasted the save; the job's log names the server (not_parked)",
    )
    leave_out(snapshot, {"p1_g0": "not_parked"})
    assert cli(["show", str(snapshot), "--all"]) == 0
    assert (
        capsys.readouterr().out.splitlines()[-1].startswith("  p1_g0: one of its calls outlasted")
    )


def test_show_reports_why_a_restore_would_refuse_the_snapshot(
    snapshot: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Parts that are intact but inconsistent with each other are still shown."""
    rewrite(snapshot, "gym/resource/tools/sessions.jsonl", list.clear)
    assert cli(["show", str(snapshot)]) == 0
    why = "gym: p1_g0 needs revision 1 of its session in 'tools', but the saved revision is None"
    assert f"a restore refuses it: {why}" in capsys.readouterr().out
    assert cli(["show", str(snapshot), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["refused"].startswith(why)
