"""A token's label is the version that generated it, or -1."""

import asyncio

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce import Anchor
from quiesce.controller import trajectories
from quiesce.models.apis.api import Output, VersionSpan
from quiesce.participants.gym.protocol.weights import WeightsState
from quiesce.participants.gym.versions import FILE, VersionHistory
from quiesce.servers.policy.capture import CallVersions, version_columns
from tests.harness.job import ask
from tests.recovery.job import simulated
from tests.samples.job import CHAT, TOKENS, TURN_S, VersionedJob

FREEZES = {"pause_routes": "vllm"}


@pytest.mark.parametrize("restarted", [["policy"], ["agent"], ["policy", "agent"]], ids=str)
@simulated
async def test_labels_survive_restarted_servers(root, restarted):
    job = VersionedJob(root)
    await job.until_turn(0)
    await job.update(57)
    await asyncio.sleep(1.5 * TURN_S)
    for name in restarted:
        job.replace(name)
    row = await job.row()
    assert row["policy_version"] == row["token_ids"][::TOKENS]
    assert row["policy_version"][1:] == [57] * 3


@simulated
async def test_a_job_that_never_sets_a_version_stays_at_version_0(root):
    job = VersionedJob(root, policy=FREEZES)
    await job.until_turn(1)
    async with job.paused(generations="freeze"):
        await job.trainer.does(asyncio.sleep(5))
    await job.save()
    job.replace("policy")
    await job.crash()
    row = await job.row()
    assert (row["policy_version"], row["rolled_back"]) == ([0] * 4, [0] * 4)
    assert not (root / FILE).exists()


@simulated
async def test_a_frozen_call_has_no_version_and_a_lower_bound(root):
    job = VersionedJob(root, policy=FREEZES)
    await job.until_turn(0)
    await job.update(3)
    await asyncio.sleep(TOKENS / 2)
    await job.update(4, generations="freeze")
    row = await job.row()
    assert row["policy_version"] == [0, -1, 4, 4]
    assert row["min_policy_version"] == [0, 3, 4, 4]


@simulated
async def test_versions_that_the_model_server_reports_are_used(root):
    job = VersionedJob(root, policy=FREEZES)
    job.model.reports_versions = True
    await job.until_turn(1)
    await job.update(4, generations="freeze")
    sequences = trajectories(await job.row())
    assert [one.policy_versions for one in sequences] == [one.completion_ids for one in sequences]
    assert set(sequences[1].policy_versions) == {0, 4}


@pytest.mark.parametrize(
    ("spans", "call", "versions", "least"),
    [
        ([("default", 4)], (3, 3), [3], 3),
        ([("default", 4)], (3, 4), [-1], 3),
        ([("default", 1), ("4", 3)], (3, 4), [3, 4], 3),
        ([("a", 1), ("b", 3)], (3, 3), [-1], 3),
        ([("7", 4)], (-1, -1), [7], 7),
    ],
)
def test_a_non_numeric_reported_version_does_not_determine_the_label(spans, call, versions, least):
    output = Output([1] * 4, None, None, versions=tuple(VersionSpan(*span) for span in spans))
    columns = version_columns([output], CallVersions(*call))
    assert (columns["span_versions"], columns["min_policy_version"]) == (versions, least)


@simulated
async def test_calls_during_a_pause_that_lost_its_hold_have_no_version(root):
    job = VersionedJob(root)
    await job.until_turn(0)
    async with job.paused() as held:
        job.network.part("trainer", "policy")
        job.network.part("trainer", "agent")
        job.network.part("trainer", "tools")
        job.model.weights = 1
        await asyncio.sleep(2 * TURN_S)
        job.network.heal()
        await job.trainer.does(held.set_policy_version(1))
    assert (await job.row())["policy_version"] == [0, -1, -1, 1]


# -- restores --------------------------------------------------------------------------------------


async def saved_at(root, version, step, **options):
    """Return a job whose snapshot has one turn of version 0 and one of `version`."""
    job = VersionedJob(root, **options)
    await job.until_turn(0)
    await job.update(version)
    job.step = step
    await asyncio.sleep(1.5 * TURN_S)
    await job.save()
    return job


@pytest.mark.parametrize(("version", "step"), [(3, 3), (57, 1)])
@simulated
async def test_labels_survive_a_restore(root, version, step):
    job = await saved_at(root, version, step)
    await job.crash()
    row = await job.row()
    assert (row["policy_version"], row["rolled_back"]) == ([0, *[version] * 3], [0] * 4)


@pytest.mark.parametrize("tells", [False, True])
@simulated
async def test_turns_of_weights_newer_than_the_checkpoint_are_marked(root, tells):
    job = await saved_at(root, 3, 0)
    job.model.weights = 0
    await job.crash()
    if tells:
        await asyncio.sleep(1)
        await job.update(0)
    row = await job.row()
    assert row["policy_version"] == [0, 3, -1, 0 if tells else -1]
    assert row["rolled_back"] == [0, 1, 0, 0]


@simulated
async def test_a_row_that_was_finished_before_the_crash_is_marked_too(root):
    job = await saved_at(root, 3, 0)
    await job.ended()
    await job.save()
    await job.crash()
    await job.save()
    await job.crash()
    assert (await job.row())["rolled_back"] == [0, 1, 1, 1]


@pytest.mark.parametrize("evidence", ["a later update", "an unfinished pause", "no record"])
@simulated
async def test_a_model_server_may_have_newer_weights_than_the_snapshot(root, evidence):
    job = await saved_at(root, 3, 3)
    if evidence == "a later update":
        await job.update(4)
    elif evidence == "no record":
        (root / FILE).unlink()
    async with job.paused() if evidence == "an unfinished pause" else asyncio.timeout(None):
        job.model.weights = 4
        await job.crash()
    assert (await job.row())["policy_version"] == [0, 3, -1, -1]


@pytest.mark.parametrize(("given", "label"), [(2, 2), (1, -1)])
@simulated
async def test_a_server_may_be_started_with_the_checkpoints_version(root, given, label):
    job = VersionedJob(root)
    job.step = 2
    await job.until_turn(0)
    await job.update(2)
    await job.update(3)
    await job.save()
    job.policy, job.model.weights = {"policy_version": given}, 2
    await job.crash()
    assert (await job.row())["policy_version"][-1] == label


@pytest.mark.parametrize(
    ("updates", "step", "version"),
    [
        ([(1, 0), (2, 0)], 2, 2),  # The update comes before the checkpoint.
        ([(1, 0), (2, 2), (3, 2)], 2, 2),  # The update comes after the checkpoint.
        ([(1, 0), (2, 0), (3, 0)], 2, 2),  # The checkpoint is written in the background.
        ([(100, 0), (101, 1)], 1, 100),  # Versions need not be step numbers.
    ],
)
def test_the_version_of_a_checkpoint_is_known(updates, step, version):
    history = VersionHistory()
    for new, newest_checkpoint in updates:
        history = history.with_version(new, Anchor(newest_checkpoint, "weights"))
    assert history.version_of(step) == version


@given(st.text() | st.just('{"fence":{"root":"r","incarnation":1,"sequence":1},"version":-2}'))
def test_a_header_that_is_not_a_valid_weights_state_is_ignored(text):
    assert WeightsState.decoded(text) is None


# -- requests that were held -----------------------------------------------------------------------


@simulated
async def test_a_held_request_goes_to_the_new_adapter(root):
    fields = {"model": "adapter-{version}", "cache_salt": "{version}"}
    job = VersionedJob(root, policy={"versioned_fields": fields})
    await job.until_turn(0)
    await job.update(1)
    assert (await job.row())["policy_version"] == [0, 1, 1, 1]
    sent = [(request["model"], request["cache_salt"]) for request in job.model.requests]
    assert sent == [("adapter-0", "0"), *[("adapter-1", "1")] * 3]


@simulated
async def test_a_call_of_no_rollout_gets_only_the_cache_salt(root):
    fields = {"model": "adapter-{version}", "cache_salt": "{version}"}
    job = VersionedJob(root, policy={"versioned_fields": fields})
    await job.until_turn(0)
    await job.update(1)
    async with httpx.AsyncClient(transport=job.network) as http:
        await job.trainer.does(ask(http, CHAT, {"model": "judge", "messages": [{"content": [0]}]}))
    judged = [request for request in job.model.requests if request["model"] == "judge"]
    assert [request["cache_salt"] for request in judged] == ["1"]
    await job.row()


@simulated
async def test_a_request_that_names_a_superseded_model_has_no_version(root):
    job = VersionedJob(root)
    await job.until_turn(0)
    async with job.paused() as held:
        job.model.models.append("adapter-1")
        await job.trainer.does(held.set_policy_version(1))
    assert (await job.row())["policy_version"] == [0, -1, -1, -1]


@simulated
async def test_a_call_whose_connection_breaks_in_an_update_is_sent_again_after_it(root):
    job = VersionedJob(root, policy=FREEZES)
    await job.until_turn(1)
    async with job.paused(generations="freeze") as held:
        job.replace("model")
        job.model.running.set()  # A new process is not paused.
        await asyncio.sleep(2 * TURN_S)
        assert len(job.model.requests) == 2
        job.model.weights = 1
        await job.trainer.does(held.set_policy_version(1))
    assert (await job.row())["policy_version"] == [0, 1, 1, 1]


def test_a_versioned_field_needs_its_placeholder(tmp_path):
    with pytest.raises(ValueError, match="versioned_fields"):
        VersionedJob(tmp_path, policy={"versioned_fields": {"model": "adapter"}})
