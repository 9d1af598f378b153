"""A job's policy server logs its tokens, and another process takes them, on virtual time."""

import asyncio
import json

import pytest

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.running.timing import now_s
from quiesce.participants.data_plane.log_lines import JOURNAL, head_of, parse_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import recovery, wire, work
from quiesce.participants.gym.protocol.log_keys import session_key
from quiesce.participants.gym.saved.token_lines import read_lines
from quiesce.servers.policy.server import PolicyServerCore, PolicySettings
from quiesce.servers.policy.token_log import RECEIVE_TIMEOUT_S
from quiesce.storage.upgrade.server_parts import _of_policy
from tests.gym_world import TOKEN, Rows, code, commit, control, fence, send
from tests.harness.policy import PolicyHarness
from tests.token_mode.model import LENGTH, Models

RECOVERED = {wire.RUN: "2.1", recovery.RECOVERING: "yes"}


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


SYNC = recovery.SyncLog(fence=fence(1), label="save", timeout_s=60.0)


class Log:
    """The row log and the trainer's index of it."""

    def __init__(self):
        self.batches = []
        self.chains = {}  # the live lines by key

    async def write(self, lines):
        self.batches.append(lines)
        for line in lines:
            head = head_of(line[33:])
            chain = self.chains[head.summary.key] if head.bases else []
            assert (head.partition, head.bases) == (
                JOURNAL,
                [it[:32].decode() for it in chain[-1:]],
            )
            self.chains[head.summary.key] = [*chain, line]

    @property
    def size_bytes(self):
        return sum(len(line) for batch in self.batches for line in batch)

    def text(self):
        lines = [line for chain in self.chains.values() for line in reversed(chain)]
        return b"\n".join(parse_line(line[33:]).row for line in lines).decode()

    def tokens(self):
        return read_lines(self.text())["p1_g0"].tokens


class LoggingPolicy(PolicyHarness):
    """One process of a policy server. Its model and its log are those of `previous`."""

    def __init__(self, root, previous=None, **options):
        self.models = previous.models if previous else Models()
        self.log = previous.log if previous else Log()
        self.sink = Rows()
        settings = PolicySettings(
            name="policy", upstream="http://a", sink=self.sink, root=root, token=TOKEN,
            inner=self.models, token_mode="append_only", log=LogSink(self.log.write), **options,
        )  # fmt: skip
        self.server = PolicyServerCore(settings)
        self.http = control(self.server)

    async def send_lines(self, lines, *, ends_restore=False):
        message = {"lines": lines, "ends_restore": ends_restore}
        return await self.http.post(recovery.LOGGED, json=message)

    async def recall(self):
        for lines in self.log.text(), "":
            (await self.send_lines(lines)).raise_for_status()
        return self

    async def interrupt(self):
        """Make a call that is aborted after ten tokens, and log them."""
        self.models.faults = {len(self.models.sampled) + 9: "abort"}
        assert code(await self.call()) == (503, wire.GENERATION_ABORTED)
        await self.server.sync_log(SYNC)

    async def turn(self, number, headers=()):
        after = {wire.AFTER: f"call-{number - 1}", wire.ROW: f"p1_g0/call-{number - 1}"}
        headers = {wire.CALL: f"call-{number}", **(after if number > 1 else {}), **dict(headers)}
        return (await self.call(headers)).raise_for_status()


@pytest.fixture
async def policy(tmp_path):
    return await LoggingPolicy(tmp_path).recall()


@pytest.mark.parametrize(
    ("headers", "body", "continues"),
    [
        pytest.param({}, {}, True, id="repeat"),
        pytest.param(RECOVERED, {}, True, id="recovered run"),
        pytest.param({wire.ROLLOUT: "p1_g1"}, {}, False, id="sibling or fork"),
        pytest.param({wire.CALL: "call-2"}, {}, False, id="next call"),
        pytest.param({wire.RUN: "2.1", wire.LINEAGE: "1"}, {}, False, id="start-over"),
        pytest.param(RECOVERED, {"temperature": 0}, False, id="other sampling"),
    ],
)
@pytest.mark.parametrize("comes_first", ["lines", "call"])
async def test_only_the_same_call_continues(
    policy, tmp_path, *, headers, body, continues, comes_first
):
    await policy.interrupt()
    later = LoggingPolicy(tmp_path, policy, policy_version=1)
    if comes_first == "lines":
        await later.recall()
    calling = asyncio.create_task(later.call(headers, **body))
    if comes_first == "call":
        await asyncio.sleep(10)
        await later.recall()
    await calling
    first = 0 if continues else 10
    assert list(later.row["token_ids"]) == list(range(first, first + LENGTH))
    assert list(later.row["logprobs"]) == [-token for token in later.row["token_ids"]]
    assert list(later.row["span_versions"]) == ([0, 1] if continues else [1])


async def test_a_call_waits_for_the_trainer_only_for_a_limited_time(tmp_path):
    policy, began_s = LoggingPolicy(tmp_path), now_s()
    await policy.turn(1)
    await policy.turn(2)
    assert now_s() - began_s == pytest.approx(RECEIVE_TIMEOUT_S + 2 * LENGTH)


async def test_a_call_without_token_mode_neither_waits_nor_logs(tmp_path):
    policy, began_s = LoggingPolicy(tmp_path), now_s()
    policy.models.has_token_routes = False
    await policy.turn(1)
    assert now_s() - began_s == pytest.approx(LENGTH)
    await policy.server.sync_log(SYNC)
    assert policy.log.batches == []


async def test_a_finished_reply_is_logged_before_its_row(policy, tmp_path):
    policy.sink.open.clear()
    calling = asyncio.create_task(policy.call())
    await asyncio.sleep(LENGTH + 0.01)
    later = await LoggingPolicy(tmp_path, policy).recall()
    reply = await later.turn(1, RECOVERED | {wire.RESENT: "yes", work.HEADER: "yes"})
    assert list(later.row["token_ids"]) == list(range(LENGTH))
    assert len(later.models.sampled) == LENGTH
    assert wire.SAMPLED_AGAIN not in reply.headers
    assert float(reply.headers[work.HEADER].split()[0]) == pytest.approx(LENGTH)
    policy.sink.open.set()
    await calling


async def test_a_sequence_continues_in_a_process_that_has_no_ledger(policy, tmp_path):
    for number in range(1, 6):
        await policy.turn(number)
    later = await LoggingPolicy(tmp_path, policy).recall()
    await later.turn(6, RECOVERED)
    last = policy.sink.rows["p1_g0/call-5"]
    assert list(later.row["prompt_token_ids"]) == [*last["prompt_token_ids"], *last["token_ids"], 7]


async def test_tokens_that_were_discarded_do_not_come_back(policy):
    await policy.interrupt()
    await policy.call(n=1)
    assert policy.log.tokens().progress == {}


async def test_old_lines_do_not_replace_the_tokens_of_a_running_server(policy):
    await policy.interrupt()
    old = policy.log.text()
    await policy.turn(1)
    await policy.send_lines(old)
    await policy.turn(2)
    assert list(policy.sink.rows["p1_g0/call-2"]["prompt_token_ids"]) == [7, *range(LENGTH), 7]


async def test_nothing_is_logged_while_a_restore_may_discard_it(policy):
    calling = asyncio.create_task(policy.call())
    await asyncio.sleep(5.5)
    message = wire.FenceOff(fence=fence(1), label="restore", timeout_s=60, lease_s=60)
    await send(policy.http, "fence", message)
    before = policy.log.size_bytes
    await asyncio.sleep(5)
    assert policy.log.size_bytes == before
    await send(policy.http, "rollback", wire.Release(fence=fence(1), label="restore", timeout_s=60))
    await calling
    assert list(policy.log.tokens().progress[1].ids) == list(range(LENGTH))


@pytest.mark.parametrize("is_activated", [True, False])
async def test_the_lines_of_a_restore_count_only_if_it_succeeds(policy, tmp_path, is_activated):
    await policy.interrupt()
    later, began_s = LoggingPolicy(tmp_path, policy), now_s()
    message = wire.FenceOff(fence=fence(1), label="restore", timeout_s=60, lease_s=60)
    await send(later.http, "fence", message)
    await later.send_lines(policy.log.text(), ends_restore=True)
    if not is_activated:
        later.server.drop()
    later.server.activate(2)
    await send(later.http, "rollback", wire.Release(fence=fence(1), label="restore", timeout_s=60))
    await later.turn(1, RECOVERED)
    assert later.row["token_ids"][0] == (0 if is_activated else 10)
    assert now_s() - began_s < RECEIVE_TIMEOUT_S


async def test_all_rollouts_share_a_write_that_is_at_most_a_second_behind(policy):
    calls = asyncio.gather(*(policy.call({wire.ROLLOUT: f"p1_g{n}"}) for n in range(8)))
    await asyncio.sleep(10.5)
    assert {len(batch) for batch in policy.log.batches} == {8}
    assert len(policy.log.tokens().progress[1].ids) >= 9
    await calls


async def test_the_log_grows_linearly_and_frees_old_lines(policy, monkeypatch):
    monkeypatch.setattr("quiesce.participants.gym.saved.token_records.BLOCK_ITEMS", 2048)
    policy.models.template = [7] * 1000
    sizes = []
    for number in range(1, 41):
        await policy.turn(number)
        sizes.append(policy.log.size_bytes)
    assert sizes[39] < 2.2 * sizes[19]
    policy.models.template = [8]
    await policy.turn(41, {wire.ROW: "p1_g0/call-0"})  # The agent has rewritten its history.
    for number in range(42, 45):
        await policy.turn(number)
    assert len(policy.log.text()) < 10_000
    assert [len(turn.ids) for turn in policy.log.tokens().turns.values()] == [42, 63, 84]


async def test_the_records_of_a_snapshot_are_a_first_line(policy):
    await policy.interrupt()
    saved = wire.Continuation(wire.SCHEMA_VERSION, "p1_g0", 0, "p1_g0", None, {})
    records = policy.server.export(commit(fence(1), (saved,))).records["ledger"].read()
    (converted,) = _of_policy(lambda _: iter(records), "policy")
    assert {session_key("p1_g0", converted.run, converted.service)} == policy.log.chains.keys()
    logged = read_lines(json.dumps(converted.data))["p1_g0"]
    assert list(logged.tokens.progress[1].ids) == list(range(10))


@pytest.mark.parametrize("damage", ["missing line", "no index", "not JSON"])
async def test_invalid_lines_are_refused(policy, monkeypatch, damage):
    monkeypatch.setattr("quiesce.participants.gym.saved.token_lines.MAX_CHAIN_RATIO", 1000)
    await policy.interrupt()
    lines = policy.log.text().split("\n")
    replacement = {
        "missing line": "",
        "no index": json.dumps(json.loads(lines[1]) | {"records": {}}),
        "not JSON": "{",
    }
    lines[1] = replacement[damage]
    assert code(await policy.send_lines("\n".join(lines))) == (400, wire.BAD_REQUEST)
