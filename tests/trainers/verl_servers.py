"""A stand-in for verl's vLLM servers, as an HTTP client sees them, and for their weight updates.

verl serves vLLM's own app, without its development routes. Its gate holds only calls through Ray.
So an abort or a sleep ends the HTTP calls in flight with the finish reason "abort", and later ones
enter the paused engine and wait there. verl considers that unsafe, so both are logged as "exposed".
So is a call that comes before published weights have been loaded.
"""

import asyncio
import socket

import ray
import train
import uvicorn
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route
from transformers import AutoTokenizer

from tests.trainers.stand_in import GROUPS, SIBLINGS, TURNS, Model

REPLICAS = 2
GENERATION_S = 0.02
LOADING_S = 0.5
TRAINING = {"temperature": 0.7, "top_p": 0.9, "top_k": 20}
VALIDATION = {"temperature": 0, "top_p": 1, "top_k": -1}
LAST_TURN = TURNS - 2
# In these games, the model reasons in one turn, fails to name a card, and talks too long.
SPLIT_GAME, FAILING_GAME, LONG_GAME = 1, 4, 7
FAILING_MEMBER = SIBLINGS - 1
UNSCHEDULED = (train.GAMES, 0, 0)  # An agent that names no player is answered as in a validation.


class Servers(Model):
    def __init__(self, probe, ahead):
        super().__init__(probe, None, ahead=ahead)
        self.tokenizer = AutoTokenizer.from_pretrained(probe.folder / "model")
        self.scheduling = asyncio.Event()
        self.aborts = 0
        self.serving = []
        self.loading = None

    async def listen(self):
        """Serve on a new port, and return its address."""
        routes = [
            Route("/v1/chat/completions", self.chat, methods=["POST"]),
            Route("/v1/models", self.models),
            Route("/wait", self.wait, methods=["POST"]),
        ]
        listener = socket.create_server(("127.0.0.1", 0))
        server = uvicorn.Server(uvicorn.Config(Starlette(routes=routes), log_level="warning"))
        self.serving.append(asyncio.create_task(server.serve([listener])))
        return f"127.0.0.1:{listener.getsockname()[1]}"

    async def pause(self):
        self.aborts += 1
        self.scheduling.clear()

    async def resume(self):
        self.scheduling.set()

    async def publish(self):
        """Load the trainer's weights in the background, and serve the old ones until then."""

        async def load():
            await asyncio.sleep(LOADING_S)
            await self.pause()
            await self.sync()
            await self.resume()

        await self.until_loaded()
        self.loading = asyncio.create_task(load())

    async def until_loaded(self):
        if self.loading:
            await self.loading

    def group_of(self, game):
        # Each epoch has one group of this game, and only one of them can be in flight.
        oldest = self.served["version"] * GROUPS
        return oldest + (game - oldest) % train.GAMES

    async def wait(self, request):
        game, member, turn = await request.json()
        if game < train.GAMES:
            await self.until_due(self.group_of(game), member, turn)
        return JSONResponse(None)

    async def models(self, _):
        return JSONResponse({"data": [{"id": "policy", "owned_by": "vllm"}]})

    async def chat(self, request):
        body = await request.json()
        if body.get("model", "policy") != "policy":
            error = {"message": f"The model `{body['model']}` does not exist.", "code": 404}
            return JSONResponse({"error": error | {"type": "NotFoundError"}}, 404)
        text = self.tokenizer.apply_chat_template(
            body["messages"], add_generation_prompt=True, tokenize=False
        )
        prompt = self.tokenizer.encode(text)
        if not self.scheduling.is_set() or (self.loading and not self.loading.done()):
            self.probe.tell("exposed")
            await self.scheduling.wait()
        aborts = self.aborts
        await asyncio.sleep(GENERATION_S)
        if aborts != self.aborts:
            self.probe.tell("exposed")
            return self.reply(body, prompt, "", [], finish_reason="abort")
        return await self.generate(body, prompt)

    async def generate(self, body, prompt):
        game, member, turn = body.get("player", UNSCHEDULED)
        sampling = {name: body.get(name) for name in TRAINING}
        self.probe.tell("caches", salt=body.get("cache_salt"), weights=self.served["weights"])
        if game >= train.GAMES:
            self.probe.tell("validates", version=self.served["version"], sampling=sampling)
            return self.reply(body, prompt, "4", self.ids_of("4"))
        group = self.group_of(game)
        card, logprob = await self.sample(group, member, turn, prompt)
        text = ("Well. " * 20 if game == LONG_GAME else "") + str(card)
        if (game, member, turn) == (FAILING_GAME, FAILING_MEMBER, LAST_TURN):
            text = "I pass."
        ids = self.ids_of(("Let me think. " if (game, turn) == (SPLIT_GAME, 1) else "") + text)
        facts = {"prompt": prompt, "ids": ids, "logprob": logprob, "card": card}
        facts |= {"version": self.served["version"], "sampling": sampling}
        self.probe.turn(group, member, turn, len(ids), **facts)
        return self.reply(body, prompt, text, ids, logprob=logprob)

    def ids_of(self, text):
        return [*self.tokenizer.encode(text), self.tokenizer.eos_token_id]

    def reply(self, body, prompt, text, ids, *, logprob=0.0, finish_reason="stop"):
        message = {"role": "assistant", "content": text}
        choice = {"index": 0, "message": message, "finish_reason": finish_reason}
        reply = {"object": "chat.completion", "model": "policy", "choices": [choice]}
        if body.get("logprobs"):
            tokens = self.tokenizer.convert_ids_to_tokens(ids)
            choice["logprobs"] = {"content": [{"token": t, "logprob": logprob} for t in tokens]}
        if body.get("return_token_ids"):
            choice["token_ids"] = ids
            reply["prompt_token_ids"] = prompt
        return JSONResponse(reply)


class Weights:
    """Does to the servers what verl's `CheckpointEngineManager` does."""

    def __init__(self, servers):
        self.servers = servers

    def abort_replicas(self):
        ray.get(self.servers.pause.remote())

    sleep_replicas = abort_replicas

    def resume_generation_replicas(self):
        ray.get(self.servers.resume.remote())

    def update_weights(self, _step):
        self.abort_replicas()
        ray.get(self.servers.sync.remote())
        self.resume_generation_replicas()  # vLLM's wake_up does this too

    def wait_for_weight_update(self):
        ray.get(self.servers.until_loaded.remote())


class PublishedWeights(Weights):
    """The same with a backend that has `support_publish_weights`."""

    def update_weights(self, _step):
        ray.get(self.servers.publish.remote())
