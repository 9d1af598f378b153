"""Reward files, the choice of a reward, and what a separate verifier accepts from the agent."""

import io
import json
import tarfile
from unittest import mock

import pytest

from quiesce import harbor
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary
from quiesce.sandbox import ExecResult
from quiesce.sandboxes.terminal.commands import CopyFailed
from quiesce.sandboxes.terminal.harbor_artifacts import ArtifactStore
from quiesce.sandboxes.terminal.harbor_tasks import Artifact
from quiesce.sandboxes.terminal.harbor_verifier import Scoring, verify
from tests.unit.quiesce.sandboxes.terminal.support import write

ERROR = -1.0
BAD_JSON = (b"", b"1", b"{}", b'{"reward": null}', b'{"reward": "1"}', b'{"a": 1e999}')


@pytest.mark.parametrize(
    ("file", "text", "keys", "reward"),
    [
        (b"txt", b".5\n", (), 0.5),
        (b"json", b'{"score": 2}', (), 2),
        (b"json", b'{"reward": true, "style": 3}', (), 1),
        (b"json", b'{"a": 1, "b": 3}', (), None),
        (b"json", b'{"reward": 1, "style": 0}', "style", 0),
        (b"txt", b"1", ["style", "reward"], 1),
        (b"json", b'{"a": 1}', "b", ERROR),
        *[(b"txt", text, (), ERROR) for text in (b"", b"nan", b"\xff", b'{"reward": 1}')],
        *[(b"json", text, (), ERROR) for text in BAD_JSON],
    ],
)
async def test_a_rollout_has_a_finite_reward_or_an_error(tmp_path, file, text, keys, reward):
    write(tmp_path)
    sandbox = mock.AsyncMock()
    sandbox.exec.return_value = ExecResult(0, b"reward.%s\n%s" % (file, text))
    result = Scoring(keys, ERROR).scored(await verify(sandbox, "agent", harbor.tasks(tmp_path)[0]))
    assert result.get("reward") == reward
    assert ("verifier_error" in result) == (reward in (None, ERROR))


def test_a_reward_below_that_of_a_broken_verifier_gives_a_warning(caplog):
    Scoring((), -2).scored({"reward": -2.0})
    assert not caplog.text
    Scoring((), -2).scored({"reward": -3.0})
    assert "verifier_error_reward" in caplog.text


def test_a_failed_verifier_counts_as_failed_and_stays_in_the_mean():
    results = [
        {"reward": 1.0, "rewards": {"reward": 1.0, "style": 3.0}, "verifier_output": ""},
        {"reward": 0.0, "verifier_error": "It crashed."},
    ]
    summary = BatchSummary(1)
    row = {"id": "p", "task_index": 0, "sample": 0, "status": "ok", "task": '{"harbor_task": ""}'}
    for result in results:
        summary.add([RolloutResult(**row, reward=result["reward"], result=json.dumps(result))])
    facts = summary.facts({})
    assert (facts["failed"], facts["verifier_errors"], facts["mean_reward"]) == (1, 1, 0.5)
    assert facts["named_rewards"] == {"style": 1.5}
    assert not RolloutResult(**row | {"task": "{}"}, result=json.dumps(results[1])).failed


async def copied(archive):
    """Return the members that a verifier gets if the agent's sandbox sends this archive."""
    target = mock.AsyncMock(return_value=ExecResult(0))
    with ArtifactStore([Artifact("/app")]) as store:
        await store.download(mock.AsyncMock(return_value=ExecResult(0, archive)), "main")
        await store.upload(target)
    with tarfile.open(fileobj=io.BytesIO(target.call_args.args[0].stdin)) as received:
        return {member.name: (member.mode, member.uid) for member in received}


async def test_nothing_in_an_artifact_leads_out_of_its_folder():
    members = [
        (".", tarfile.DIRTYPE, ""),
        ("./program", tarfile.REGTYPE, ""),
        ("./here", tarfile.SYMTYPE, "."),
        ("./fifo", tarfile.FIFOTYPE, ""),
        ("./absolute", tarfile.SYMTYPE, "/tests/answer"),
        ("./up", tarfile.SYMTYPE, "../tests"),
        ("./up/test.sh", tarfile.REGTYPE, ""),
        ("./chain", tarfile.SYMTYPE, "here/../tests"),
        ("./loop", tarfile.SYMTYPE, "loop"),
        ("../tests/test.sh", tarfile.REGTYPE, ""),
        ("/tests/test.sh", tarfile.REGTYPE, ""),
    ]
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as archive:
        for name, kind, target in members:
            member = tarfile.TarInfo(name)
            member.type = kind
            member.linkname = target
            member.mode = 0o4777
            member.uid = 1000
            archive.addfile(member)
    received = await copied(buffer.getvalue())
    assert list(received) == ["program", "here"]
    assert received["program"] == (0o755, 0)


async def test_an_artifact_that_is_no_archive_is_the_agents_failure():
    with pytest.raises(CopyFailed):
        await copied(b"not an archive")
