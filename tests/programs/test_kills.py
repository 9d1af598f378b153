"""Real harnesses in a real job, killed with SIGKILL and restored by new processes.

The number in a test's name is its row in the table that the suite prints.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.programs import script
from tests.programs.harnesses import MINI, NEEDS_HARNESSES, PI
from tests.programs.job import End, ProgramJob
from tests.programs.script import CALLS
from tests.provenance import without_provenance

pytestmark = NEEDS_HARNESSES

KILLED_IN = 10
OTHER_TOOLS = ("--tools", "bash,edit,write")  # This omits `read`, which the script does not use.
# A pi extension that alters call 7. A handoff after call 10 makes only six calls, so it is safe.
STRAYS = """
export default (pi) => {
  let calls = 0;
  const more = [{ role: "user", content: "Hurry up.", timestamp: 0 }];
  pi.on("context", ({ messages }) => ({ messages: messages.concat(++calls == 7 ? more : []) }));
};
"""


def kill_in(job: ProgramJob, turn: int) -> None:
    job.waits_at(f"middle/{turn}")
    job.save()
    job.crash()


def assert_same(end: End, whole: End) -> None:
    assert end.files == whole.files
    assert end.listing == whole.listing
    assert end.messages == whole.messages
    assert without_provenance(end.row) == without_provenance(whole.row)


def assert_went_on(job: ProgramJob, end: End, way: str, turn: int) -> None:
    """Check that the rollout resumed by `way` after `turn`, with exactly the saved history.

    That history includes the random token from before the crash.
    """
    assert f"resumes after turn {turn} by {way}" in job.log("agent")
    assert {name: n for name, n in end.counts.items() if name.startswith("by_")} == {f"by_{way}": 1}
    assert end.row["restored_at"][-1] == turn
    assert end.row["handed_off_at"] == ([turn] if way == "handoff" else [])
    saved = job.outside.asked[turn - 1]
    assert job.outside.asked[-1][: len(saved)] == saved


def test_the_suite_runs_without_network_routes():
    assert Path("/proc/net/route").read_text().splitlines()[1:] == []


@pytest.mark.parametrize("harness", [PI, MINI])
def test_1_an_uninterrupted_run_applies_every_turn_once(whole, show, harness):
    end = whole(harness)
    show(f"{harness}: {end}, {len(end.files)} files, {len(end.row['token_ids'])} tokens captured")
    assert end.files == script.FILES
    assert (end.calls, end.effects, end.row["reward"]) == (CALLS, 1, 1.0)
    assert end.row["prompt_token_ids"] == list(range(1, CALLS + 1))  # Each call adds one id.
    assert len(end.row["token_ids"]) == len(end.row["logprobs"]) > CALLS
    assert end.counts["save_points"] == CALLS


def replayed(jobs, whole, harness: str, turn: int) -> End:
    with jobs(harness) as job:
        kill_in(job, turn)
        job.begin()
        end = job.end()
        assert_same(end, whole(harness))
        assert_went_on(job, end, "replay", turn)
        assert "replay_mismatch" not in job.log("agent")
        assert (end.calls, end.effects) == (CALLS, 1)
    return end


@pytest.mark.sampled(3, among="kills of harnesses")
def test_2_pi_is_replayed(jobs, whole, show):
    show(f"{replayed(jobs, whole, PI, KILLED_IN)}, {KILLED_IN} turns replayed")


@pytest.mark.sampled(3, among="kills of harnesses")
def test_3_mini_swe_agent_is_replayed(jobs, whole, show):
    show(f"{replayed(jobs, whole, MINI, KILLED_IN)}, {KILLED_IN} turns replayed")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("turn", range(1, 14))
def test_4_pi_is_replayed_from_any_tool(jobs, whole, show, turn):
    show(f"in the tool of call {turn}: {replayed(jobs, whole, PI, turn)}")


@pytest.mark.sampled(3, among="kills of harnesses")
def test_4_only_the_call_that_was_being_generated_is_redone(jobs, whole, show):
    with jobs(PI) as job:
        job.waits_at("model/12")
        job.until(lambda: job.counts()["save_points"] == 12, "the save point")
        job.save()
        job.crash()
        job.begin()
        end = job.end()
        show(f"while call 12 is generated: {end}")
        assert_same(end, whole(PI))
        assert_went_on(job, end, "replay", 11)
        assert job.outside.asked[12] == job.outside.asked[11]
        assert (end.calls, end.effects) == (CALLS + 1, 1)


@pytest.mark.sampled(3, among="kills of harnesses")
def test_5_pi_is_handed_off(jobs, whole, show):
    with jobs(PI) as job:
        kill_in(job, KILLED_IN)
        job.begin(resume=["handoff"])
        end = job.end()
        show(f"{end}, no turn replayed")
        assert_same(end, whole(PI))
        assert_went_on(job, end, "handoff", KILLED_IN)
        assert (end.calls, end.effects) == (CALLS, 1)


@pytest.mark.sampled(3, among="kills of harnesses")
def test_6_turns_since_the_snapshot_are_redone_with_their_effects(jobs, whole, show):
    saved = script.EFFECT_TURN - 1
    with jobs(PI) as job:
        job.waits_at(f"middle/{saved}")
        job.save()
        job.waits_at(f"middle/{saved + 4}")
        job.crash()
        job.begin()
        end = job.end()
        show(f"{end}: it was in one of the four")
        assert_same(end, whole(PI))
        assert_went_on(job, end, "replay", saved)
        assert (end.calls, end.effects) == (CALLS + 4, 2)


@pytest.mark.sampled(3, among="kills of harnesses")
def test_9_pi_is_handed_off_after_its_replay_diverges(jobs, whole, show):
    """The replay repeats pi's edit before it diverges, so its workspace must be discarded."""
    with jobs(PI) as job:
        kill_in(job, KILLED_IN)
        job.begin(arguments=["--extension", "/home/agent/stray.js"], files={"~/stray.js": STRAYS})
        end = job.end()
        show(f"one more message in call 7: replay_mismatch, handoff, {end}")
        assert "replay_mismatch while resuming by replay" in job.log("agent")
        assert_same(end, whole(PI))
        assert_went_on(job, end, "handoff", KILLED_IN)
        assert (end.calls, end.effects, end.counts["replay_mismatch"]) == (CALLS, 1, 1)


@pytest.mark.sampled(3, among="kills of harnesses")
def test_9_pi_with_different_tools_starts_over_from_the_image(jobs, whole, show):
    with jobs(PI) as job:
        kill_in(job, KILLED_IN)
        job.begin(arguments=OTHER_TOOLS)
        end = job.end()
        show(f"other tools: replay_mismatch twice, start over, {end}")
        for way in ("replay", "handoff"):
            assert f"replay_mismatch while resuming by {way}" in job.log("agent")
        assert (end.counts["replay_mismatch"], end.counts["started_over"]) == (2, 1)
        assert (end.files, end.listing) == (whole(PI).files, whole(PI).listing)
        assert end.messages[1:] == whole(PI).messages[1:]  # The system prompt lists the tools.
        assert end.row["token_ids"] == whole(PI).row["token_ids"]
        assert (end.calls, end.effects) == (KILLED_IN + CALLS, 2)
