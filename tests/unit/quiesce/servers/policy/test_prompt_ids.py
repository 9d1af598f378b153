"""Parsing only the new ids of a prompt gives exactly the same result as parsing all of them."""

from __future__ import annotations

import asyncio
import json
import re
from typing import Any

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.checks.in_process import InProcess
from quiesce.models.apis.fields import text_length
from quiesce.models.images import image_id, images_in
from quiesce.participants.data_plane.packed import SharedPrefix, unpack_row
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import reply_cache
from quiesce.servers.policy import prompt_ids
from quiesce.servers.policy.loop_request import read_request
from quiesce.servers.policy.prompt_ids import IN_REPLY, PromptParser
from quiesce.servers.policy.server import PolicyServer
from quiesce.util.json_values import json_of
from tests.gym_world import TOKEN
from tests.replies import ALL, CHAT, TEXT, Sample

LONG = list(range(100_000, 102_000))
LAYOUTS: list[dict[str, Any]] = [
    {},
    {"separators": (",", ":")},
    {"indent": 1},
    {"separators": (" ,\r\n", "\t: ")},
    {"sort_keys": True, "ensure_ascii": False},
]
KEYS = [*IN_REPLY.keys, "choices", "message", "usage", 'a"prompt_token_ids', "my_input_ids"]
CHARACTERS = st.sampled_from('a"\\\0\x7f\ud800\udc00é\U0001f600')
NO_IDS = st.sampled_from([-1, 1 << 31, 1.0, True, None, "7", [7], "]", {"input_ids": [7]}])


def by_the_standard_library(text: bytes) -> str:
    try:
        return json.dumps(json.loads(text))
    except ValueError:
        return "null"


@st.composite
def conversations(draw: st.DrawFn) -> list[bytes]:
    """Return texts whose arrays mostly repeat earlier ones, in any place and layout."""
    ids: list[Any] = LONG[:12]
    texts, layout = [], draw(st.sampled_from(LAYOUTS))
    for _ in range(draw(st.integers(1, 4))):
        kept = draw(st.just(len(ids)) | st.integers(0, len(ids)))
        ids = ids[:kept] + draw(st.lists(st.sampled_from([0, 1, 10, 11, 100_001]), max_size=12))
        odd = [*ids, draw(NO_IDS), *ids]
        document = st.recursive(
            st.sampled_from([ids, ids, odd, json.dumps({"prompt_token_ids": ids}), "é", 1]),
            lambda inner: (
                st.dictionaries(st.sampled_from(KEYS), inner, max_size=3)
                | st.lists(inner, max_size=2)
            ),
            max_leaves=4,
        )
        value = {"prompt_token_ids": ids} | draw(st.dictionaries(st.sampled_from(KEYS), document))
        text = json.dumps(value, **layout).encode()
        if draw(st.integers(0, 3)) == 0:
            at = draw(st.sampled_from([m.start() for m in re.finditer(rb'[],"[]', text)]))
            damage = draw(st.sampled_from([b",", b"0", b'"', b"\\", b"]", b'"tokens":1,', b""]))
            text = text[:at] + damage + text[at + (not damage) :]
        texts.append(text)
    return texts


@given(conversations())
def test_any_text_is_read_and_written_as_json_does(texts):
    parser = PromptParser()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reply_cache, "PROBE_EVERY_BYTES", 5)
        for text in texts:
            value = parser.shorten(text, IN_REPLY).parse()
            assert json.dumps(value, default=list) == by_the_standard_library(text)
            assert by_the_standard_library(parser.dumps(value).encode()) == by_the_standard_library(
                text
            )


@pytest.mark.parametrize("end", [",]", ",,1]", "0]", ".5]", ",01]", ' ],"prompt_token_ids":null'])
def test_an_array_with_an_odd_ending_after_a_known_prefix_is_parsed_as_json_does(end):
    parser, begun = PromptParser(), json.dumps({"prompt_token_ids": LONG})[:-2]
    for text in (f"{begun}]}}", f"{begun},7]}}", f"{begun}{end}}}"):
        value = parser.shorten(text.encode(), IN_REPLY).parse()
        assert json.dumps(value, default=list) == by_the_standard_library(text.encode())


@given(
    st.recursive(
        st.none() | st.integers() | st.floats() | st.text(CHARACTERS),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(CHARACTERS), inner),
        max_leaves=8,
    ),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_the_quick_decoder_agrees_with_json(value, encoding):
    text = json.dumps(value, ensure_ascii=False).encode(encoding, "surrogatepass")
    assert json.dumps(json_of(text)) == by_the_standard_library(text)


PARTS = st.recursive(
    st.sampled_from([None, "", "abc", "image", 7]),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["type", "text", "content", "output", "parts"]), inner)
    ),
    max_leaves=4,
)
MESSAGES = st.fixed_dictionaries({"role": st.just("user"), "content": st.just("abc") | PARTS})


@given(st.lists(MESSAGES | PARTS, max_size=3))
def test_plain_messages_are_measured_like_any_others(messages):
    fields = {"messages": messages, "image_data": "x"}
    request = read_request(CHAT, json.dumps(fields).encode(), PromptParser())
    assert request.prompt_chars == text_length(messages)
    images = images_in(fields, "messages")
    assert request.image_columns["image_ids"].split() == list(map(image_id, images))


# -- through a policy server -----------------------------------------------------------------------


class Rollout:
    """Sends calls through a policy server, and records what each side receives."""

    def __init__(self, root: Any, **options: Any) -> None:
        self.seen: list[Any] = []
        self.rows: dict[str, Any] = {}
        self.bases: list[SharedPrefix | None] = []
        model = httpx.MockTransport(self._answer)
        self._server = PolicyServer("p", "http://up", self, root, TOKEN, inner=model, **options)

    async def put(self, key: str, row: Any) -> None:
        raise AssertionError("A sink with put_capture gets packed rows.")

    async def put_capture(self, key: str, row: Any, base: SharedPrefix | None) -> None:
        self.rows[key] = unpack_row(row)
        self.bases.append(base)

    def _answer(self, request: httpx.Request) -> httpx.Response:
        self.seen.append(json.loads(request.content))
        return httpx.Response(200, content=self._reply)

    def call(self, path: str, request: Any, reply: bytes, after_row: str | None = None) -> None:
        self._reply, number = reply, len(self.rows) + 1
        headers = {wire.ROLLOUT: "p7", wire.RUN: "1.0", wire.LINEAGE: "0"}
        headers[wire.CALL] = f"call-{number}"
        if self.rows:
            headers[wire.AFTER] = f"call-{number - 1}"
            headers[wire.ROW] = after_row or f"p7/call-{number - 1}"
        http = httpx.AsyncClient(transport=InProcess(self._server.app), headers=headers)
        self.seen.append(asyncio.run(http.post(f"http://p{path}", json=request)).content)


def with_prompt(sample: Sample, ids: list[int]) -> bytes:
    said = rb'("(?:prompt_token_ids|input_ids|tokens)": )' + re.escape(b"%a" % sample.prompt_ids)
    return re.sub(said, lambda match: match[1] + b"%a" % ids, sample.body)


@pytest.fixture
def parsed(monkeypatch) -> list[int]:
    """Record the size of each text that is parsed."""
    sizes = []

    def counted(parse: Any) -> Any:
        return lambda text: sizes.append(len(text)) or parse(text)

    for name in ("json_of", "_DECODE_IDS"):
        monkeypatch.setattr(prompt_ids, name, counted(getattr(prompt_ids, name)))
    return sizes


PROMPTS = [LONG[:1000], LONG[:1500], [*LONG[:1490], 5], [5, *LONG], [5, *LONG, 6]]
WITH_PROMPTS = [sample for sample in ALL if with_prompt(sample, LONG) != sample.body]


@pytest.mark.sampled(16)
@pytest.mark.parametrize("own", [{}, {"return_token_ids": True}], ids=["plain", "asks for ids"])
@pytest.mark.parametrize("sample", WITH_PROMPTS, ids=lambda sample: sample.name)
def test_every_format_has_only_its_new_ids_parsed(tmp_path, monkeypatch, parsed, sample, own):
    def play() -> Rollout:
        rollout = Rollout(tmp_path, keep_fields=["reply.prompt_token_ids.3", "reply.choices"])
        for ids in PROMPTS:
            parsed.clear()
            rollout.call(sample.path, sample.request | own, with_prompt(sample, ids))
        return rollout

    quick = play()
    assert max(parsed) < len(str(LONG)) / 4
    assert [row["prompt_token_ids"] for row in quick.rows.values()] == PROMPTS
    monkeypatch.setattr(prompt_ids, "id_array_spans", lambda _: ())
    slow = play()
    assert (quick.seen, quick.rows) == (slow.seen, slow.rows)


@pytest.mark.parametrize(
    ("path", "name"), [(TEXT, "prompt"), ("/generate", "input_ids"), ("/generate", "token_ids")]
)
def test_a_request_has_only_its_new_ids_parsed(tmp_path, parsed, path, name):
    rollout = Rollout(tmp_path, versioned_fields={"model": "m{version}"})
    reply = b'{"text": "a", "choices": [{"text": "a", "token_ids": [5]}]}'
    for ids in PROMPTS:
        parsed.clear()
        rollout.call(path, {name: ids, "logprobs": None, "sampling_params": {}}, reply)
    assert max(parsed) < 200
    assert [(sent[name], sent["model"]) for sent in rollout.seen[::2]] == [
        (ids, "m0") for ids in PROMPTS
    ]
    assert [row["prompt_token_ids"] for row in rollout.rows.values()] == PROMPTS


def test_a_row_reports_the_prefix_that_it_shares_with_the_previous_row(tmp_path):
    rollout = Rollout(tmp_path)

    def call(prompt: list[int], after_row: str | None = None) -> None:
        reply = {"prompt_token_ids": prompt, "choices": [{"token_ids": [7, 8]}]}
        rollout.call(CHAT, {}, json.dumps(reply).encode(), after_row)

    for prompt in ([1, 2], [1, 2, 7, 8, 3], [1, 2, 7, 9], [1, 2], [4]):
        call(prompt)
    call([4, 7, 8], after_row="p7-a1/call-5")
    shared = [("p7/call-1", 4), ("p7/call-2", 3), ("p7/call-3", 2)]
    assert rollout.bases == [None, *shared, None, ("p7-a1/call-5", 0)]
