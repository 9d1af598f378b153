"""The rollouts of the reference job: their tokens, their agent loop and their tool.

Everything follows from a rollout's number and the turn, so any process can work out what a training
row must contain. Rollouts share nothing but the first prompt of their group.
"""

from __future__ import annotations

import hashlib
import random
import zlib
from array import array
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import httpx
from attrs import asdict, frozen
from starlette.requests import Request
from starlette.responses import JSONResponse

# Contenders without quiesce use this module too, and must not pay for importing it.
if TYPE_CHECKING:
    from quiesce.controller import Trajectory

GENERATED_TOKENS = 200  # in each turn
CHARS_PER_TOKEN = 4
VOCABULARY = 150_000
CHAT = "/v1/chat/completions"
ROLLOUT_HEADER = "x-quiesce-rollout"
# Like source code, the text has characters that JSON must escape.
_LETTERS = b'abcdefghijklmnopqrstuvwxyzetaoinsrhl0123456789       (_)=.,:[]"\n' * 4

Message = dict[str, Any]


@frozen
class Shape:
    """The size of a job.

    Attributes:
        rollouts: How many are live.
        turns: How many turns they have finished when they are measured.
        waiting_groups: How many further groups have finished, and wait to be trained.
        observed_tokens: The length of the first prompt, and of each tool output.
        asks_for_ids: Whether the loop itself asks the model for token ids and logprobs.
    """

    rollouts: int = 256
    turns: int = 50
    group_size: int = 8
    waiting_groups: int = 4
    observed_tokens: int = 400
    asks_for_ids: bool = False

    @property
    def tokens(self) -> int:
        return self.turns * (self.observed_tokens + GENERATED_TOKENS)

    @property
    def waiting(self) -> int:
        return self.waiting_groups * self.group_size

    @property
    def floor_bytes(self) -> int:
        """The least size of a snapshot: 4 bytes per token id and logprob, plus the live text."""
        shared = self.observed_tokens * (self.group_size - 1) / self.group_size
        numbers = 4 * (self.tokens - shared + self.turns * GENERATED_TOKENS)
        text = CHARS_PER_TOKEN * (self.tokens - shared)
        return round((self.rollouts + self.waiting) * numbers + self.rollouts * text)

    def tasks(self, further_turns: int = 0) -> list[dict[str, Any]]:
        """Return a task for each group. The live ones end `further_turns` after the others."""
        live = [self.turns + further_turns] * (self.rollouts // self.group_size)
        return [
            {"shape": asdict(self), "first": group * self.group_size, "turns": turns}
            for group, turns in enumerate(live + [self.turns] * self.waiting_groups)
        ]

    def members(self, further_turns: int = 0) -> list[Script]:
        """Return the script of each rollout of those tasks."""
        return [
            Script.of(task | {"generation": generation})
            for task in self.tasks(further_turns)
            for generation in range(self.group_size)
        ]


@frozen
class Script:
    """What the model reads and generates in one rollout."""

    shape: Shape
    number: int
    turns: int = 0

    @classmethod
    def of(cls, task: dict[str, Any]) -> Script:
        return cls(Shape(**task["shape"]), task["first"] + task["generation"], task["turns"])

    def prompt(self) -> Message:
        group = self.number // self.shape.group_size
        return {"role": "user", "content": _text(f"prompt {group}", self.shape.observed_tokens)}

    def observed_ids(self, turn: int) -> list[int]:
        """Return the tokens that come before this turn's reply and after the previous one."""
        owner = self.number if turn else self.number // self.shape.group_size
        return _ids(f"observed {owner} {turn}", self.shape.observed_tokens)

    def generated_ids(self, turn: int) -> list[int]:
        return _ids(f"generated {self.number} {turn}", GENERATED_TOKENS)

    def logprobs(self, turn: int) -> list[float]:
        """Return float32 values, which take up to 17 digits in JSON."""
        draw = random.Random(f"logprobs {self.number} {turn}").random
        return array("f", [-3 * draw() ** 3 for _ in range(GENERATED_TOKENS)]).tolist()

    def reply(self, turn: int) -> Message:
        text = _text(f"reply {self.number} {turn}", GENERATED_TOKENS)
        return {"role": "assistant", "content": text}

    def expected_checksum(self) -> str:
        """Return the `checksum` of the row that an undisturbed rollout gives."""
        ids, logprobs = list[int](), list[float]()
        shell, messages = Shell(self.shape.observed_tokens), [self.prompt()]
        for turn in range(self.turns):
            ids += self.observed_ids(turn) + self.generated_ids(turn)
            logprobs += self.logprobs(turn)
            messages += [reply := self.reply(turn), shell.run(reply["content"])]
        return checksum(ids, logprobs, reward_of(messages))


def _ids(seed: str, count: int) -> list[int]:
    return [each % VOCABULARY for each in array("I", random.Random(seed).randbytes(4 * count))]


def _text(seed: str | int, tokens: int) -> str:
    return random.Random(seed).randbytes(CHARS_PER_TOKEN * tokens).translate(_LETTERS).decode()


def reward_of(messages: Iterable[Message]) -> float:
    """Return a digest of the whole conversation, in the 24 bits that any float keeps."""
    return float(zlib.crc32("".join(each["content"] for each in messages).encode()) >> 8)


def checksum(ids: Sequence[int], sampled_logprobs: Sequence[float], reward: float) -> str:
    numbers = array("q", ids).tobytes() + array("d", [*sampled_logprobs, reward]).tobytes()
    return hashlib.sha256(numbers).hexdigest()


def checksum_of(sequences: Sequence[Trajectory], reward: float) -> str:
    (one,) = sequences
    sampled = [logprob for logprob, mask in zip(one.logprobs, one.mask, strict=True) if mask]
    return checksum([*one.prompt_ids, *one.completion_ids], sampled, reward)


def check_rows(checksums: Iterable[str], scripts: Iterable[Script]) -> None:
    """Raise RuntimeError unless there is exactly one right row for each script."""
    found, expected = sorted(checksums), sorted(each.expected_checksum() for each in scripts)
    if found != expected:
        right = len({*found} & {*expected})
        raise RuntimeError(f"Expected {len(expected)} rows, got {len(found)}; {right} are right.")


class Shell:
    """A tool with under 1 kB of state. Each output depends on every command before it."""

    def __init__(self, output_tokens: int, files: dict[str, str] | None = None) -> None:
        self.output_tokens, self.files = output_tokens, dict(files or {})

    def run(self, command: str) -> Message:
        digest = zlib.crc32(f"{command} {sorted(self.files.items())}".encode())
        self.files[f"file{digest % 8}"] = f"{digest} {command[:100]}"
        return {"role": "user", "content": _text(digest, self.output_tokens)}


class Shells:
    """An ASGI app with a `Shell` for each rollout. It also serves as its own codec."""

    def __init__(self) -> None:
        self._files: dict[str, dict[str, str]] = {}

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return
        request = Request(scope, receive)
        body, rollout = await request.json(), request.headers[ROLLOUT_HEADER]
        await self.work_on(body["command"])
        shell = Shell(body["tokens"], self._files.get(rollout))
        output = shell.run(body["command"])
        self._files[rollout] = shell.files
        await JSONResponse(output)(scope, receive, send)

    async def work_on(self, command: str) -> None:
        """Wait for as long as the command takes, which by default is no time."""

    def export_session(self, rollout_id: str) -> dict[str, str]:
        return self._files.get(rollout_id, {})

    def import_session(self, rollout_id: str, state: dict[str, str]) -> None:
        self._files[rollout_id] = state

    def drop_session(self, rollout_id: str) -> None:
        self._files.pop(rollout_id, None)


SHELLS = Shells()


def chat_request(number: int, messages: Sequence[Message], *, with_ids: bool) -> dict[str, Any]:
    options = {"return_token_ids": True, "logprobs": True} if with_ids else {}
    return {"model": "scripted", "seed": number, "messages": messages, **options}


async def agent(task: dict[str, Any], http: httpx.AsyncClient) -> float:
    script = Script.of(task)
    messages = [script.prompt()]
    for _ in range(script.turns):
        request = chat_request(script.number, messages, with_ids=script.shape.asks_for_ids)
        response = await http.post(f"http://policy{CHAT}", json=request)
        reply = response.json()["choices"][0]["message"]
        command = {"command": reply["content"], "tokens": script.shape.observed_tokens}
        messages += [reply, (await http.post("http://shell/run", json=command)).json()]
    return reward_of(messages)
