"""The servers of the policy and the judge, which record all that they are asked.

The policy draws a new sample for each request, and some are bad. A verdict follows from its prompt.
A reply's id and its logprobs identify the generation. A token is a byte.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import zlib

from attrs import define
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tests.simulation.jobs.cases import FORKED, JUDGE_FLAWS, JobSetup
from tests.simulation.jobs.outages import SERVERS, caller_of, error_of
from tests.simulation.jobs.user_code import MODEL_LIMIT_S, OVERRUN_S, THOUSANDS, flaw_of
from tests.simulation.model import MODEL_S, logprob_of
from tests.simulation.story import Story, now_s

BAD_TASK = "task1"
# The policy server adds fields with these prefixes to a request, to capture its tokens.
CAPTURE_FIELDS = ("logprobs", "return_")
BAD_SHARE = 0.3
MAX_FIRST_REFUSALS = 3
MAX_BAD_SAMPLES = 2  # With more for one rollout, `on_error="retry"` could drop its group.
PROBE_S = 0.1


@define(eq=False)
class Completion:
    """One generated reply.

    Attributes:
        caller: The task's name and the rollout's position in its group, such as "task3.1".
        request: The body of its request as JSON, without `CAPTURE_FIELDS`.
        flaw: Which of `FLAWS` it has, if any. A verdict has that of the answer that it judges.
        failed_s: When the flaw made this call fail, if it did.
        versions: The versions of the weights when it began and when it ended.
    """

    model: str
    caller: str
    request: str
    prompt: bytes
    text: str
    flaw: str
    logprob: float
    versions: set[int]
    began_s: float
    ended_s: float = math.inf
    failed_s: float | None = None

    def follows(self, earlier: Completion) -> bool:
        return self.prompt.startswith(earlier.prompt + earlier.text.encode())


class Provider:
    """Serves the models "policy", "judge" and "backup", which is the second judge.

    Attributes:
        completions: By the id of their replies. Probes are not among them.
        durations_s: How long each call of each rollout takes, whichever good samples it has.
    """

    def __init__(self, story: Story, setup: JobSetup) -> None:
        self._story = story
        self._setup = setup
        self.version = 0
        self.completions: dict[str, Completion] = {}
        self.durations_s: dict[tuple, float] = {}
        routes = [
            Route("/v1/chat/completions", self._chat, methods=["POST"]),
            Route("/v1/models", JSONResponse({"data": [{"id": "policy", "owned_by": "vllm"}]})),
            Route("/reset_prefix_cache", JSONResponse({"success": True})),
        ]
        self.app = Starlette(routes=routes)

    def draw(self, caller: str, prompt: bytes) -> tuple[str, str]:
        """Return the text and the flaw of a sample that this prompt has not had before."""
        setup = self._setup
        earlier = [it for it in self.samples() if it.caller == caller]
        draws = sum(it.prompt == prompt for it in earlier)
        dice = random.Random(repr((self._story.seed, prompt, draws)))
        may_be_bad = sum(bool(it.flaw) for it in earlier) < MAX_BAD_SAMPLES
        if setup.forks and caller == FORKED and setup.flaw not in THOUSANDS:
            may_be_bad = False  # Only the ids of replies tell a fork's samples from its parent's.
        if setup.flaw == "model_400" and all(it.flaw for it in self.samples()):
            # A job stops if its model refuses the first call of every rollout.
            may_be_bad &= len(self.samples()) < MAX_FIRST_REFUSALS
        flaw = setup.flaw if may_be_bad and dice.random() < BAD_SHARE else ""
        first_step = tuple(f"task{n}." for n in range(setup.groups_per_step))
        if setup.starts_weak and caller.startswith(first_step):
            flaw = "malformed"
        value = 1000 * THOUSANDS.get(flaw, 0) + (zlib.crc32(prompt) + draws) % 1000
        return f"oops{value}" if flaw == "malformed" else str(value), flaw

    def samples(self) -> list[Completion]:
        return [it for it in self.completions.values() if it.model == "policy"]

    def replies_in(self, result: dict | None) -> list[Completion]:
        ids = result["reply_ids"] if result else ()
        return [self.completions[it] for it in ids if it in self.completions]

    async def _chat(self, request) -> Response:
        body = await request.json()
        messages = body["messages"]
        model = body.get("model") or SERVERS[request.url.hostname]
        caller = caller_of(await request.body())
        if refusal := self._refusal(model, caller, messages, request.headers):
            return _error(refusal)
        prompt = "".join(message["content"] for message in messages).encode()
        is_sample = caller and model == "policy"
        text, flaw = self.draw(caller, prompt) if is_sample else _verdict(model, messages, prompt)
        number = len(self.completions) + 1
        fields = {key: body[key] for key in sorted(body) if not key.startswith(CAPTURE_FIELDS)}
        completion = Completion(
            model=model,
            caller=caller,
            request=json.dumps(fields),
            prompt=prompt,
            text=text,
            flaw=flaw,
            logprob=logprob_of(number),
            versions={self.version},
            began_s=now_s(),
        )
        if caller is None:
            self._story.tell(f"the {model} answers a probe")
            await asyncio.sleep(PROBE_S)
            return _reply("probe", completion, body)

        self.completions[f"reply{number}"] = completion
        call = caller, len(messages), "" if is_sample else messages[-1]["content"]
        takes_s = self.durations_s.setdefault(call, self._story.duration_s(MODEL_S, prompt))
        server, _, failure = flaw.partition("_")
        if server == ("model" if is_sample else "judge"):
            takes_s = MODEL_LIMIT_S + OVERRUN_S if failure == "timeout" else takes_s
            completion.failed_s = now_s() + min(takes_s, MODEL_LIMIT_S)
        await asyncio.sleep(takes_s)
        completion.versions.add(self.version)
        completion.ended_s = now_s()
        self._story.tell(f"the {model} sends reply{number} to {prompt.decode()}: {text} {flaw}")
        if completion.failed_s is not None and failure != "timeout":
            return _error(failure)
        return _reply(f"reply{number}", completion, body)

    def _refusal(self, model: str, caller: str | None, messages: list, headers) -> str | None:
        """Return the error that this request gets with and without quiesce, if any."""
        setup = self._setup
        if model == setup.expired_token and "renewed" not in headers.get("authorization", ""):
            return "expired"
        if model == "judge" and setup.first_judge != "works":
            return setup.first_judge
        is_too_long = {"oversized": True, "overflow": len(messages) > 2}.get(setup.bad_task)
        is_bad_task = caller and caller.startswith(f"{BAD_TASK}.")
        return setup.bad_task if is_bad_task and is_too_long else None


def _verdict(model: str, messages: list, prompt: bytes) -> tuple[str, str]:
    """Return a verdict and its flaw. Both judges agree, but only the first fails on bad answers."""
    flaws = (flaw_of(int(it["content"])) for it in messages if it["role"] == "assistant")
    flaw = next((it for it in flaws if it in JUDGE_FLAWS and model == "judge"), "")
    return str(zlib.crc32(prompt) % 1000), flaw


def _error(kind: str) -> Response:
    status, body = error_of(kind)
    return JSONResponse(body, status)


def _reply(reply_id: str, completion: Completion, body: dict) -> Response:
    text = completion.text
    key = "delta" if body.get("stream") else "message"
    choice = {"index": 0, key: {"role": "assistant", "content": text}, "finish_reason": "stop"}
    usage = {"prompt_tokens": len(completion.prompt), "completion_tokens": len(text)}
    reply = {"id": reply_id, "choices": [choice], "usage": usage}
    if body.get("return_token_ids"):
        reply["prompt_token_ids"] = list(completion.prompt)
        choice["token_ids"] = list(text.encode())
    if body.get("logprobs"):
        logprobs = [{"token": token, "logprob": completion.logprob} for token in text]
        choice["logprobs"] = {"content": logprobs}
    if body.get("stream"):
        events = f"data: {json.dumps(reply)}\n\ndata: [DONE]\n\n"
        return Response(events, media_type="text/event-stream")
    return JSONResponse(reply)
