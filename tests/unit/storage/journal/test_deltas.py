"""A journal stores repeated bytes once, and returns exactly what was recorded."""

from __future__ import annotations

import json
import pickle
import random
from typing import Any

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import SavedRun, read_runs
from quiesce.servers.runs.saved import journal_line
from quiesce.storage.journal import deltas
from quiesce.storage.journal.deltas import PatchedReply, Patcher, find_repeats
from quiesce.storage.journal.journal import (
    Beginning,
    Entry,
    Journal,
    Record,
    rewound,
    truncated,
)
from quiesce.storage.journal.records import decode_journal, encode_journal
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.util.reply import Reply

IDS = random.Random(1).choices(range(150_000), k=40_000)
BLOCKS = [
    *(json.dumps({"prompt_token_ids": IDS[at : at + 150]}).encode() for at in (0, 100)),
    *("".join(random.Random(n).choices("aé€😀ê", k=400)).encode() for n in range(3)),
    *(char.encode() for char in "éê€😀"),  # These share their first or last bytes.
    b"x" * 700,
]
TEXTS = st.lists(st.sampled_from(BLOCKS), max_size=6).map(b"".join)
BODIES = st.lists(st.sampled_from([*BLOCKS, b"\xff", b"\x80"]), max_size=8).map(b"".join)


class Recorder:
    def __init__(self, record: Record | None = None) -> None:
        self.journal, self._requests = Journal(record or Record(Beginning("00", 0, 0))), Patcher()
        self.journal.unreplayed = 0

    def ask(self, text: str = "", server: str = "policy") -> Entry:
        patch = self._requests.patch(self.journal.issued + 1, text)
        return self.journal.issue(server, "POST", "/", "", model=server == "policy", request=patch)

    def answer(self, entry: Entry, body: bytes) -> None:
        self.journal.settle(entry, Reply(200, (), body), 0, row="row")

    def stored_bytes(self) -> int:
        return len(json.dumps(encode_journal(self.journal.record())))


def saved(record: Record) -> Record:
    return decode_journal(json.loads(json.dumps(encode_journal(record))))


def contents(record: Record) -> list[tuple[str | None, Any]]:
    return [(text, entry.outcome and entry.outcome.body) for entry, text in requests_of(record)]


def with_ids(start: int, count: int, choices: int = 1, name: str = "prompt_token_ids") -> bytes:
    each = [{"text": f"{count} {n}", name: IDS[start : start + count]} for n in range(choices)]
    return json.dumps({"id": count, "choices": each}).encode()


@given(BODIES, st.lists(BODIES, max_size=3))
def test_repeats_are_in_their_sources_and_do_not_overlap(text, sources):
    done = 0
    for at, size, source, start in find_repeats(text, sources, 48, anchor=deltas.PROMPT_IDS):
        assert at >= done
        assert size >= 48
        assert text[at : at + size] == sources[source][start : start + size]
        done = at + size


@given(st.lists(st.tuples(TEXTS, BODIES | TEXTS), min_size=1, max_size=10), st.randoms())
def test_calls_round_trip_with_any_order_of_replies_and_after_any_cut(calls, dice):
    recorder, waiting, lines, before = Recorder(), [], [], None
    run = SavedRun("r", wire.RunId(0, 0), 0, "", recorder.journal)
    for number, (request, body) in enumerate(calls, start=1):
        waiting.append((recorder.ask(request.decode()), body))
        dice.shuffle(waiting)
        while waiting and (number == len(calls) or dice.random() < 0.6):
            recorder.answer(*waiting.pop())
        whole = recorder.journal.record()
        lines.append(journal_line(run, whole.since(before) if before else whole, len(lines)))
        before = whole
    told = [(request.decode(), body) for request, body in calls]
    dice.shuffle(lines)
    from_parts = read_runs(lambda _: map(json.loads, lines))["r"].record()
    assert contents(whole) == contents(saved(whole)) == contents(from_parts) == told
    assert whole == saved(whole) == from_parts
    count = dice.randint(1, len(calls))
    assert contents(saved(truncated(from_parts, count, 0))) == told[:count]
    unanswered = [(request, None) for request, _ in told[count - 1 :]]
    assert contents(saved(rewound(whole, count))) == told[: count - 1] + unanswered


@pytest.mark.parametrize(
    ("conversations", "choices", "name"),
    [(1, 1, "prompt_token_ids"), (3, 1, "prompt_token_ids"), (1, 8, "prompt_token_ids"),
     (1, 1, "input_ids"), (1, 2, "input_ids")],
)  # fmt: skip
def test_the_ids_of_a_prompt_are_stored_once(conversations, choices, name):
    recorder, turns, new = Recorder(), 40, 200
    for turn in range(1, turns + 1):
        for start in range(0, 10_000 * conversations, 10_000):
            recorder.answer(recorder.ask(), with_ids(start, turn * new, choices, name))
    once = conversations * len(with_ids(0, turns * new, choices, name))
    assert recorder.stored_bytes() < 1.3 * once


def test_parallel_calls_and_calls_after_a_restore_store_only_new_ids():
    recorder = Recorder()
    for turn in range(1, 21):
        recorder = Recorder(saved(recorder.journal.record()))
        first, second = recorder.ask(), recorder.ask()
        recorder.answer(second, with_ids(0, 500 * turn))
        recorder.answer(first, with_ids(0, 500 * turn))
    assert recorder.stored_bytes() < 1.3 * len(with_ids(0, 10_000))


def test_a_request_does_not_store_the_replies_that_it_repeats():
    recorder, messages = Recorder(), []
    for at in range(0, 20_000, 1000):
        for server, text in (("policy", IDS[at : at + 300]), ("tools", IDS[at + 300 : at + 1000])):
            request = messages if server == "policy" else messages[-1]
            entry = recorder.ask(json.dumps(request), server)
            recorder.answer(entry, json.dumps({"output": str(text)}).encode())
            messages.append({"role": server, "content": str(text)})
    assert recorder.stored_bytes() < 1.2 * len(json.dumps(messages))


def test_reading_a_reply_takes_steps_in_proportion_to_its_size():
    recorder, page = Recorder(), with_ids(0, 300)
    for _ in range(200):
        recorder.answer(recorder.ask(server="tools"), page)
    replies = [entry.outcome for entry in recorder.journal.record().entries]
    steps = [len(list(deltas._chunks(r.pieces))) for r in replies if isinstance(r, PatchedReply)]
    assert len(steps) > 180
    assert max(steps) <= len(page) / deltas.MIN_BYTES_PER_STEP


def two_turns() -> Record:
    recorder = Recorder()
    for count in (300, 600):
        recorder.answer(recorder.ask(), with_ids(0, count))
    return recorder.journal.record()


def test_a_reply_survives_the_replacement_of_the_reply_that_it_quotes():
    record = two_turns()
    first, second = record.entries
    record = evolve(record, entries=(evolve(first, outcome=Reply(200, (), b"x" * 9000)), second))
    assert saved(record).entries[1].outcome.body == with_ids(0, 600)


def test_a_patched_reply_behaves_as_the_plain_one():
    patched, plain = two_turns().entries[1].outcome, Reply(200, (), with_ids(0, 600))
    assert isinstance(patched, PatchedReply)
    assert plain == patched == pickle.loads(pickle.dumps(patched))
    assert hash(patched) == hash(plain)
    assert evolve(patched, status=201) == evolve(plain, status=201) != patched


@pytest.mark.parametrize(
    "excerpt", [[2, 0, 1], [3, 0, 1], [0, 0, 1], [-1, 0, 1], [1, 0, 10**6], [1, -1, 5], [1, 5]]
)
def test_an_excerpt_with_an_invalid_reference_is_rejected(excerpt):
    data = encode_journal(two_turns())
    data["entries"][1]["outcome"]["pieces"].append(excerpt)
    with pytest.raises(ValueError, match="a journal"):
        decode_journal(data)


@pytest.mark.parametrize(("window", "blank_chars"), [(0, 0), (8, 0), (0, 30_000)])
def test_screens_that_recur_are_stored_once_behind_a_changing_option(window, blank_chars):
    noise = [random.Random(n).randbytes(10_000).hex() for n in range(3)]
    screens = [text + "A" * blank_chars for text in noise]
    recorder, messages, sent = Recorder(), [], []
    for turn in range(30):
        recorder.answer(recorder.ask(server="tools"), screens[turn % 3].encode())
        messages.append({"image": screens[turn % 3], "turn": turn})
        body = {"max_tokens": 1010 - turn, "messages": messages[-window:], "seed": turn}
        sent.append(json.dumps(body))
        recorder.answer(recorder.ask(sent[-1]), b"{}")
    assert [text for text, _ in contents(saved(recorder.journal.record()))][1::2] == sent
    assert recorder.stored_bytes() < 1.5 * len("".join(screens))
