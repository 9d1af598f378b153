"""A job gets the replies and tokens of vLLM, whatever its parsers are (make test-vllm-release)."""

import asyncio
import itertools
import json
import logging
from pathlib import Path

import httpx
import pytest

import quiesce
from quiesce.demo.processes import free_ports
from quiesce.models.apis import api_of, sse
from quiesce.servers.policy.tokens.proof import Probe, folded, meaning
from quiesce.servers.policy.tokens.routes import CHAT, MESSAGES, RESPONSES
from tests.model_servers.servers import MODEL, Servers, chosen
from tests.vllm import releases
from tests.vllm.releases import FAMILIES, say
from tests.vllm.support import LIMIT_S, generated_tokens, post, until_generated

pytestmark = [
    pytest.mark.timeout(LIMIT_S),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm-release"),
]
SCHEMA = {"type": "object", "properties": {"c": {"type": "string"}, "n": {"type": "integer"}}}
WAYS = list(itertools.product((CHAT, MESSAGES, RESPONSES), (False, True)))


def has_token_mode():
    return releases.minor_version() >= 32


@pytest.fixture(scope="module", params=FAMILIES)
def family(request):
    return FAMILIES[request.param]


@pytest.fixture(scope="module")
def url(family, tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    [port] = free_ports(1)
    with Servers(folder, 0).running("vllm", releases.program(family, port, folder / "model"), port):
        yield f"http://127.0.0.1:{port}"


@pytest.fixture
async def vllm(url):
    limits = httpx.Limits(max_connections=8, max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=url, timeout=LIMIT_S, limits=limits) as client:
        yield client


def request_for(path, history, *, stream=False, limit=999, stop=()):
    function = {"name": "sh", "parameters": SCHEMA}
    fields = {
        CHAT: {"max_tokens": limit, "tools": [{"type": "function", "function": function}]},
        MESSAGES: {"max_tokens": limit, "tools": [{"name": "sh", "input_schema": SCHEMA}]},
        RESPONSES: {
            "max_output_tokens": limit,
            "tools": [function | {"type": "function", "strict": False}],
        },
    }[path]
    fields["stop_sequences" if path == MESSAGES else "stop"] = list(stop)
    return fields | {api_of(path).prompt: history, "model": MODEL, "stream": stream}


def saying(text):
    return [{"role": "user", "content": say(text)}]


def tasks_for(family):
    think, call, (end, end_call) = family.reasoning, family.call, family.ends
    replies = {
        "text": (f"{think}It is 4 ☀.{end}", {}),
        "a call": (f"{think}Go.\n{call}{end_call}", {}),
        "two calls": (f"{think}{call}\n{call.replace('ls', 'pwd')}{end_call}", {}),
        "text after a call": (f"{think}{call}\nDone.{end}", {}),
        "an unknown tool": (f"{think}{call.replace('sh', 'no')}{end_call}", {}),
        "no closing tag": (f"{think}{call.removesuffix('</tool_call>')}{end}", {}),
        "a stray special token": (f"{think}A<|im_start|>B{end}", {}),
        "nothing": (end, {}),
        "cut in the reasoning": (think, {"limit": 4}),
        "cut in the text": (think + "word " * 40, {"limit": 24}),
        "cut in a call": (think + call.replace("ls", "ls " * 80), {"limit": 50}),
        "cut after a call": (think + call + " and on" * 50, {"limit": 80}),
        "a stop in the reasoning": (f"{think}Yes.{end}", {"stop": ["END"]}),
        "a stop in the text": (f"{think}<answer>42</answer> and so on{end}", {"stop": ["</a"]}),
    }
    return [
        {
            "name": f"{name}, {path}{', streamed' * stream}",
            "path": path,
            "body": request_for(path, saying(text), stream=stream, **options),
        }
        for name, (text, options) in replies.items()
        for path, stream in WAYS
        # With this parser, vLLM's own stream repeats the end of a tag if there is a stop string.
        if not (stream and "stop" in options and family.reasoning_parser == "deepseek_r1")
    ]


def meaning_of(task, response):
    if response.is_error:
        return response.status_code
    found = meaning(Probe(task["name"], task["path"], task["body"]), response.content)
    return json.loads(json.dumps(found))


async def one_call(task, http):
    response = await http.post(f"http://policy{task['path']}", json=task["body"])
    return {"reward": 0.0, "meaning": meaning_of(task, response)}


async def counts_of(job):
    return (await job.checkpoint()).facts["gym"].get("token_mode", {})


async def test_a_job_gets_the_direct_replies_and_their_tokens(tmp_path, family, url, vllm, caplog):
    caplog.set_level(logging.INFO)
    tasks = tasks_for(family)
    direct = await asyncio.gather(*(vllm.post(task["path"], json=task["body"]) for task in tasks))
    async with quiesce.Job(tmp_path, agent=one_call, model=f"{url}/v1", concurrency=8) as job:
        rollouts = [rollout for [rollout] in await job.play(1, tasks)]
        counts = await counts_of(job)
    assert counts.get("token_mode_calls", 0) == len(tasks) * has_token_mode()
    different = {
        task["name"]: (rollout.result["meaning"], meaning_of(task, response))
        for task, rollout, response in zip(tasks, rollouts, direct, strict=True)
        if rollout.result["meaning"] != meaning_of(task, response)
    }
    assert not different, "\n".join(f"{name}: {pair}" for name, pair in different.items())
    for task, rollout in zip(tasks, rollouts, strict=True):
        if task["path"] == CHAT:
            body = task["body"] | {"stream": False, "logprobs": True, "return_token_ids": True}
            [output] = api_of(CHAT).outputs((await post(vllm, CHAT, **body)).json())
            row = rollout.row
            assert list(row["prompt_token_ids"]) == list(output.prompt_ids), task["name"]
            assert list(row["token_ids"]) == list(output.ids), task["name"]
            assert list(row["logprobs"]) == pytest.approx(output.logprobs), task["name"]


async def reads_until(task, http):
    async with http.stream("POST", f"http://policy{task['path']}", json=task["body"]) as response:
        async for line in response.aiter_lines():
            if sse.has_content(line.encode()) and task["seen"] in line:
                break
    return 0.0


async def test_a_closed_stream_has_the_tokens_of_what_was_read(tmp_path, family, url, vllm):
    if not has_token_mode():
        pytest.skip("this release has no token mode")
    filler = " and so on" * 60
    calls = f"{family.call}\n{family.call.replace('ls', 'pwd')}"
    text = f"{family.reasoning}Well{filler}: <b>42</b> is it{filler}\n{calls}{family.ends[1]}"
    # What the agent stops at, the end of the trained text, and what that must not reach.
    stops = [("END", "END", "soon"), ("</b>", "</b>", "is it"), (r"\"ls\"", "ls", "pwd")]
    tasks = [
        {"path": path, "body": request_for(path, saying(text), stream=True), "seen": seen}
        | {"has": has, "lacks": lacks}
        for path in (CHAT, MESSAGES, RESPONSES)
        for seen, has, lacks in stops
    ]
    async with quiesce.Job(tmp_path, agent=reads_until, model=f"{url}/v1") as job:
        groups = await job.play(1, tasks)
    for task, [rollout] in zip(tasks, groups, strict=True):
        response = await post(vllm, "/detokenize", tokens=list(rollout.row["token_ids"]))
        trained = response.json()["prompt"]
        assert text.startswith(trained), task
        assert (task["has"] in trained, task["lacks"] in trained) == (True, False), trained


def answered(path, reply, text):
    """Return the history items for a reply and for the answer of the tool or the user."""
    [message] = api_of(path).messages(reply)
    call_id = next((call["id"] for call in message["tool_calls"]), None)
    if path == CHAT:
        items = [reply["choices"][0]["message"]]
        result = {"role": "tool", "tool_call_id": call_id, "content": text}
    elif path == MESSAGES:
        items = [{"role": "assistant", "content": reply["content"]}]
        block = {"type": "tool_result", "tool_use_id": call_id, "content": text}
        result = {"role": "user", "content": [block]}
    else:
        items = reply["output"]
        result = {"type": "function_call_output", "call_id": call_id, "output": text}
    return [*items, result if call_id else {"role": "user", "content": text}]


async def conversation(task, http):
    path, history = task["path"], saying(task["replies"][0])
    for following in [*task["replies"][1:], ""]:
        response = await http.post(f"http://policy{path}", json=request_for(path, history))
        history += answered(path, response.raise_for_status().json(), say(following))
    return 1.0


async def test_append_only_tokens_make_one_sequence(tmp_path, family, url, vllm):
    if not has_token_mode():
        pytest.skip("this release has no token mode")
    think, (end, end_call) = family.reasoning, family.ends
    calling = f"{think}Go.  \n{family.call}{end_call}"
    replies = [f"{think}Hello.{end}", calling, calling, f"{think}Done.{end}"]
    tasks = [{"path": path, "replies": replies} for path in (CHAT, MESSAGES, RESPONSES)]
    options = {"policy_options": {"token_mode": "append_only"}}
    async with quiesce.Job(tmp_path, agent=conversation, model=f"{url}/v1", **options) as job:
        groups = await job.play(1, tasks)
    for [rollout] in groups:
        [sequence] = rollout.trajectories
        text = (await post(vllm, "/detokenize", tokens=[*sequence.completion_ids])).json()["prompt"]
        assert text.count(think) == len(replies)
        assert [text.count(say(reply)) for reply in replies] == [0, 2, 2, 1]
        assert text.count(end_call + end_call) == text.count(end + end) == 0


async def call_in_a_pause(task, http):
    await http.post(f"http://policy{CHAT}", json=request_for(CHAT, saying("Hello.")))
    with Path(task["turns"]).open("a") as turns:  # noqa: ASYNC230
        turns.write("x")
    while not Path(task["gate"]).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.05)
    response = await http.post(f"http://policy{task['path']}", json=task["body"])
    reply = folded(Probe("", task["path"], task["body"]), response.raise_for_status().content)
    return {"reward": 1.0, "text": api_of(task["path"]).messages(reply)[0]["text"].strip()}


@pytest.mark.parametrize("family", ["hermes"], indirect=True)
@pytest.mark.parametrize("mode", ["auto", "off"])
@pytest.mark.parametrize("when", ["between turns", "in a reply"])
async def test_a_pause_by_the_trainer_loses_no_turn(*, tmp_path, family, url, vllm, mode, when):
    text = " ".join(map(str, range(200 if when == "in a reply" else 9)))
    history, turns, gate = saying(family.reasoning + text), tmp_path / "turns", tmp_path / "gate"
    tasks = [
        {"path": path, "body": request_for(path, history, stream=stream, limit=2000)}
        | {"turns": str(turns), "gate": str(gate)}
        for path, stream in WAYS
    ]
    turns.touch()
    options = {"model": f"{url}/v1", "policy_options": {"token_mode": mode}}
    async with quiesce.Job(tmp_path / "job", agent=call_in_a_pause, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        while turns.stat().st_size < len(tasks) and not playing.done():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        if when == "in a reply":
            before = await generated_tokens(vllm)
            gate.touch()
            await until_generated(vllm, before + 50 * len(tasks))
        await post(vllm, "/pause")
        try:
            gate.touch()
            await asyncio.sleep(3)
        finally:
            await post(vllm, "/resume")
        rollouts = [rollout for [rollout] in await playing]
        counts = await counts_of(job)
    # Without token mode, an agent that has read some of an aborted stream is replayed up to it.
    is_replayed = when == "in a reply" and not (mode == "auto" and has_token_mode())
    assert turns.stat().st_size <= len(tasks) + is_replayed * sum(stream for _, stream in WAYS)
    for rollout in rollouts:
        assert (rollout.turns, rollout.row["attempts"]) == (2, 1)
        assert 0 not in rollout.row["regenerated_at"]
    is_whole = [rollout.result["text"] == text for rollout in rollouts]
    assert dict(zip(WAYS, is_whole, strict=True)) == dict.fromkeys(WAYS, True)
    if mode == "auto" and has_token_mode():
        assert (counts["token_mode_calls"], counts["calls_regenerated"]) == (2 * len(tasks), 0)
        assert not any(rollout.regenerated for rollout in rollouts)
