"""In token mode too, a stream arrives as it is generated, and it outlasts interruptions (W14)."""

import asyncio
import json

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from quiesce import Job
from quiesce.models.apis import sse
from tests.jobs.model import served, until
from tests.jobs.streaming_agents import notes_what_it_hears
from tests.token_mode.fake_vllm import GENERATE, Vllm

GROUPS = ("one two", " three four", " five")
TEXT = "".join(GROUPS)


class ScriptedVllm(Vllm):
    """Generates `GROUPS` for the prompt "go". Its tokens are characters.

    Attributes:
        faults: What the next requests do after one group: "stall", "abort" or "crash".
        resumes: Lets the requests that have a fault go on to it.
        prefixes: The text from which each request has continued.
        garbles: Whether its streaming parser reads a reply's first group otherwise, on its own.
    """

    def __init__(self):
        super().__init__()
        self.faults = []
        self.resumes = False
        self.prefixes = []
        self.open_requests = 0
        self.garbles = False
        self.app = Starlette(routes=[Route("/{path:path}", self._serve, methods=["GET", "POST"])])

    async def _serve(self, request):
        content = await request.body()
        body = json.loads(content or "{}")
        text = "".join(map(chr, body.get("token_ids", ())))
        if request.url.path == GENERATE and text.startswith("go$"):
            events = self._events(text.removeprefix("go$"))
            return StreamingResponse(events, media_type="text/event-stream")
        sent = httpx.Request(request.method, str(request.url), content=content)
        response = await self.handle_async_request(sent)
        content = response.content
        if self.garbles:
            content = content.replace(b'"one two"', b'"uno two"')
        return Response(
            content, response.status_code, media_type=response.headers.get("content-type")
        )

    async def _events(self, prefix):
        self.prefixes.append(prefix)
        fault = self.faults.pop(0) if self.faults else None
        done = ["".join(GROUPS[:count]) for count in range(len(GROUPS))].index(prefix)
        self.open_requests += 1
        try:
            for group in GROUPS[done:]:
                yield event(group, "length" if group is GROUPS[-1] else None)
                while fault == "stall" or (fault and not self.resumes):
                    yield await asyncio.sleep(0.05, b":\n\n")
                if fault == "crash":
                    raise ConnectionError("The model server has crashed.")
                if fault == "abort":
                    yield event("", "abort")
                    return
        finally:
            self.open_requests -= 1


def event(text, finish_reason):
    logprobs = {"content": [{"logprob": -1.0}] * len(text)}
    choice = {"token_ids": list(text.encode()), "logprobs": logprobs}
    return sse.event_of({"choices": [choice | {"finish_reason": finish_reason}]})


class Harness:
    def __init__(self, root, model, url):
        self.model = model
        self.job = Job(root / "job", agent=notes_what_it_hears, model=url, on_error="return")
        self._notes = root / "notes"
        self._notes.touch()

    @property
    def heard(self):
        """The text that each run of the agent has read."""
        return self._notes.read_text().split("|")[1:]

    async def play(self, step=1, **task):
        [[rollout]] = await self.job.play(step, [{"notes": str(self._notes), **task}])
        assert rollout.error is None
        return rollout

    async def play_until_heard(self, **task):
        playing = asyncio.create_task(self.play(**task))
        await until(lambda: self.heard == [GROUPS[0]] or playing.done())
        return playing


@pytest.fixture
async def harness(tmp_path, monkeypatch):
    model = ScriptedVllm()
    with served(model.app) as url:
        monkeypatch.setenv("MODEL_URL", url)
        harness = Harness(tmp_path, model, url)
        async with harness.job:
            yield harness


def trained_text(rollout):
    return "".join(map(chr, rollout.row.get("token_ids", ())))


async def test_a_turn_has_the_tokens_that_its_agent_has_read(harness):
    for step, text in enumerate(["one", "one two three", TEXT], 1):
        task = {"notes": "/dev/null", "until": text}
        [[rollout]] = await harness.job.play(step, [task])
        assert (trained_text(rollout), len(rollout.row["logprobs"])) == (text, len(text))
        assert not rollout.doubtful


@pytest.mark.parametrize(("text", "turns"), [("one", 1), ("", 0)])
async def test_text_arrives_at_once_and_a_close_reaches_the_server(harness, text, turns):
    harness.model.faults = ["stall"]
    rollout = await harness.play(until=text)
    await until(lambda: not harness.model.open_requests)
    assert (rollout.turns, trained_text(rollout)) == (turns, text)


@pytest.mark.parametrize("fault", ["abort", "crash"])
@pytest.mark.parametrize("text", [None, "one two three"])
async def test_a_stream_continues_after_its_generation_is_interrupted(harness, fault, text):
    harness.model.faults = [fault, fault if text is None else "stall"]
    playing = await harness.play_until_heard(until=text)
    harness.model.resumes = True
    rollout = await playing
    assert harness.heard == [trained_text(rollout)] == [text or TEXT]
    assert harness.model.prefixes[:2] == ["", GROUPS[0]]
    assert not rollout.regenerated


async def test_a_stream_continues_on_new_weights_after_an_aborting_update(harness):
    async with harness.job.new_weights():
        pass
    await harness.job.play(1, [{"notes": "/dev/null"}])
    harness.model.faults = ["stall"]
    playing = await harness.play_until_heard(step=2)
    async with harness.job.new_weights(generations="abort", step=1):
        await until(lambda: not harness.model.open_requests)
    rollout = await playing
    assert harness.heard == [trained_text(rollout)] == [TEXT]
    assert list(rollout.row["span_lengths"]) == [len(GROUPS[0]), len(TEXT) - len(GROUPS[0])]


async def test_a_close_between_two_tries_reaches_the_next_one(harness, tmp_path):
    harness.model.faults = ["stall", "stall"]
    gate = tmp_path / "gate"
    playing = await harness.play_until_heard(until=GROUPS[0], gate=str(gate))
    async with harness.job.new_weights(generations="abort", step=0):
        await until(lambda: not harness.model.open_requests)
        gate.touch()
        await asyncio.sleep(0.5)
    assert [trained_text(await playing)] == harness.heard == [GROUPS[0]]


async def test_a_stream_that_cannot_continue_is_not_spliced_with_the_next_sample(harness):
    harness.model.faults = ["abort"]
    playing = await harness.play_until_heard(options={"seed": 1})
    harness.model.resumes = True
    rollout = await playing
    assert (harness.heard, harness.model.prefixes) == ([GROUPS[0], TEXT], ["", ""])
    assert (trained_text(rollout), rollout.regenerated) == (TEXT, True)


async def test_text_that_the_complete_reply_contradicts_is_replaced_with_the_same_tokens(harness):
    harness.model.garbles = True
    harness.model.faults = ["abort"]
    playing = asyncio.create_task(harness.play(until="one two three"))
    await until(lambda: harness.heard == ["uno two"] or playing.done())
    harness.model.resumes = True
    rollout = await playing
    assert harness.heard[1:] == [trained_text(rollout)] == ["one two three"]
    assert harness.model.prefixes == ["", GROUPS[0]]
