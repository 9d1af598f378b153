"""Marks the runs between which a turn has crossed, from the content of their calls.

A turn is identified by its position in the conversation, the message before it, and its text. A
request that continues a turn which only other runs have received shows that they share a
conversation, whatever has carried it. Replayed calls count too, so only the mark is saved.
"""

from __future__ import annotations

import json
import weakref
from collections import defaultdict, deque

import msgspec
from msgspec import Raw, Struct

from quiesce.replay.callers import LIVE
from quiesce.replay.subtasks import now
from quiesce.servers.agent.batches import IdleRuns, has_own_io, note_start_of_batch
from quiesce.servers.agent.quotes import DISTINCTIVE_CHARS, Quotes, TextIndex
from quiesce.servers.agent.runs import LoopRun

MAX_TURNS = 1 << 15  # how many of its latest turns a server remembers
LONG_BODY_BYTES = 1 << 14  # Of such a request, the next one's parse skips what they share.
_MODEL_ITEMS = ("reasoning", "function_call", "custom_tool_call")
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class _Request(Struct, gc=False):
    messages: list[Raw] = []
    input: list[Raw] | str = []
    previous_response_id: str | None = None
    n: int | None = None


class _Part(Struct, gc=False):
    """A message, or a part of one, in chat completions, Responses or Anthropic's messages."""

    role: str | None = None
    type: str | None = None
    id: str | None = None
    call_id: str | None = None
    text: str | None = None
    content: str | list[_Part] | None = None
    output: str | list[_Part] | None = None
    tool_calls: list[_Part] | None = None


class _Prompt(Struct, gc=False):
    """The texts of a request in one of those APIs, in completions or in `/generate`."""

    system: str | list[_Part] | None = None
    instructions: str | None = None
    messages: list[_Part] = []
    input: str | list[_Part] | None = None
    prompt: str | list[str] | None = None
    text: str | list[str] | _Part | None = None  # In Responses it is the reply's format.


class _Reply(Struct, gc=False):
    """A reply of one of those APIs, one of its choices, or an event of its stream."""

    id: str | None = None
    index: int = 0
    choices: list[_Reply] | None = None
    message: _Part | None = None
    delta: _Part | str | None = None
    content: list[_Part] | None = None
    content_block: _Part | None = None
    output: list[_Part] | None = None
    response: _Reply | None = None


_decode_request = msgspec.json.Decoder(_Request).decode
_decode_part = msgspec.json.Decoder(_Part).decode
_decode_prompt = msgspec.json.Decoder(_Prompt).decode
_decode_reply = msgspec.json.Decoder(_Reply).decode


class SentRequest(Struct, gc=False):
    """A model request, with its position among all observations and the hash of its messages.

    Attributes:
        texts: Its prompts, unless it continues a reply to its sender.
    """

    number: int
    prompt: int | None
    body: bytes
    texts: tuple[str, ...] = ()


class WorkerTurns:
    """The latest turns of all runs of an agent server, by their hashes."""

    def __init__(self) -> None:
        self.runs: weakref.WeakSet[Conversations] = weakref.WeakSet()
        self.idle: weakref.WeakSet[Conversations] = weakref.WeakSet()  # without a call in flight
        self.known: set[int] = set()
        self.texts = TextIndex()
        # When the latest answered call of a run with several conversations was made.
        self.extra_turn_began_at = 0
        self._order: deque[int] = deque()

    def add(self, turn: int) -> None:
        if turn not in self.known:
            self.known.add(turn)
            self._order.append(turn)
            if len(self._order) > MAX_TURNS:
                self.known.remove(self._order.popleft())


class Conversations:
    """The prompts that one run has sent to its model server, and the replies to them."""

    def __init__(self, run: LoopRun, worker: WorkerTurns) -> None:
        self._run = run
        self._worker = worker
        self._replies: dict[int, tuple[bytes, ...]] = {}  # by the hash of their prompt
        self._received: dict[int, bool] = {}  # by hash, whether the reply is trained on
        self._texts: dict[int, None] = {}  # hashes; unlike a set, no work for the collector
        self._long_body = b""
        self._skipped_bytes = 0  # what precedes the last message of that body
        self._skipped_messages = 0
        self._last_sent_at = 0
        self._last_reply_at = 0
        self._choices = 1  # that the last request asks for
        self._extra_turn_began_at = 0
        self._continues_own = False  # whether the last request continues a reply to this run
        self._last_message = ""
        self._quotes = Quotes(run, worker.texts)
        self._open_calls = 0
        self._idle_since = now()
        self._has_waited = False
        self._sleeps_before_idle = 0
        worker.runs.add(self)
        worker.idle.add(self)

    @property
    def has_waited_through_turn(self) -> bool:
        """Whether it made no call throughout a turn of a run with several conversations."""
        is_waiting = not self._open_calls and self._idle_since < self._worker.extra_turn_began_at
        return self._has_waited or is_waiting

    @property
    def _idle_sleeps(self) -> int:
        """How many sleeps have ended since its last call, or 0 while it has one in flight."""
        sleeps = self._run.scheduler.subtasks.sleeps
        return 0 if self._open_calls else sleeps - self._sleeps_before_idle

    @property
    def _is_polling(self) -> bool:
        return self._idle_sleeps >= 2 and not has_own_io(self._run.scheduler)

    def may_yet_be_quoted(self) -> bool:
        """Return whether a run with the same task has waited, and may use a reply to this one."""
        return any(
            0 < other._last_sent_at < self._extra_turn_began_at
            and (self._quotes.has_quotable_reply or other._is_polling)
            and other.has_waited_through_turn
            and other._run.scheduler in LIVE
            and other._quotes.has_task_of(self._quotes)
            for other in (self._worker.runs if self._extra_turn_began_at else ())
        )

    def note_end(self) -> None:
        """Mark a run whose last act was to poll through a turn of a sibling, and that sibling."""
        if not self._is_polling or self._idle_since > self._worker.extra_turn_began_at:
            return
        turns = self._run.scheduler.subtasks.root.turns
        for other in self._worker.runs:
            has_led = other._extra_turn_began_at > self._idle_since and not other._run.over
            has_more = other._run.scheduler.subtasks.root.turns > turns
            if has_led and has_more and other._quotes.has_task_of(self._quotes):
                self._run.note_shared_turn()
                other._run.note_shared_turn()

    def begin_call(self) -> None:
        """Note that the run begins to wait for a model, a tool or a step."""
        self._has_waited = self.has_waited_through_turn
        self._open_calls += 1
        self._worker.idle.discard(self)

    def end_call(self) -> None:
        self._open_calls -= 1
        self._idle_since = now()
        if not self._open_calls:
            self._sleeps_before_idle = self._run.scheduler.subtasks.sleeps
            self._worker.idle.add(self)

    def note_outcome(self, body: bytes) -> None:
        """Note the reply of a tool or a step."""
        self._quotes.note_outcome(body)

    def note_request(self, body: bytes) -> SentRequest:
        """Check whose turn a model request continues, and whose texts it quotes."""
        self._continues_own = False
        self._last_message = ""
        self._choices = 1
        try:
            prompt = self._read_request(body)
        except _UNREADABLE:
            prompt = None
        subtasks = self._run.scheduler.subtasks
        subtasks.has_several_conversations |= bool(self._last_sent_at) and not self._continues_own
        self._last_sent_at = now()
        request = SentRequest(self._last_sent_at, prompt, body)
        if self._continues_own:
            text = self._last_message if self.has_waited_through_turn else ""
            self._quotes.note_request(None, text)
        else:
            texts = _read_prompts(body)
            subtasks.has_several_conversations |= len(texts) > 1
            for text in texts:
                self._quotes.note_request(request.number, text)
            request.texts = tuple(texts)
            if len(texts) > 1 or self._choices > 1 or self._open_calls == 1:
                for other in self._worker.idle:
                    if other._run.scheduler.subtasks.may_wait_unseen:
                        note_start_of_batch(other._run.scheduler)
        return request

    def _followers_of(self, request: SentRequest) -> list[Conversations]:
        """Return the runs that have waited in memory since before a prompt that may be theirs."""
        with IdleRuns() as look:
            return [
                other
                for other in self._worker.idle
                if other._idle_since < request.number
                and other is not self
                and other._run.scheduler in LIVE
                and look.may_wait_for_batch(other._run.scheduler, other._idle_sleeps)
                and any(self._quotes.may_ask_for(other._quotes, text) for text in request.texts)
            ]

    def note_reply(self, request: SentRequest | None, body: bytes, *, is_turn: bool) -> None:
        if request is None:
            return
        texts, response_id = _read_reply(body)
        self._quotes.note_reply(request.number, request.body, texts, is_turn=is_turn)
        has_overlapped = max(self._last_sent_at, self._last_reply_at) > request.number
        self._last_reply_at = now()
        is_batch = has_overlapped or len(texts) > 1 or len(request.texts) > 1
        if is_turn and is_batch and request.texts and (followers := self._followers_of(request)):
            for each in (self, *followers):
                each._run.note_shared_turn()
        if is_turn and self._run.scheduler.subtasks.has_several_conversations:
            self._extra_turn_began_at = max(self._extra_turn_began_at, request.number)
            self._worker.extra_turn_began_at = max(self._worker.extra_turn_began_at, request.number)
        if (prompt := request.prompt) is None:
            return
        self._replies[prompt] += (body,)
        turns = [hash(response_id)] if response_id else []
        for text in filter(None, texts):
            self._texts[hash(text)] = None
            turns.append(hash((prompt, text)))
        for turn in turns:
            self._received[turn] = is_turn or self._received.get(turn, False)
            if is_turn:
                self._worker.add(turn)

    def _read_request(self, body: bytes) -> int | None:
        skipped = 0
        rest = body
        if self._long_body and body.startswith(memoryview(self._long_body)[: self._skipped_bytes]):
            skipped = self._skipped_messages
            rest = b'{"messages":[' + body[self._skipped_bytes :]
        self._long_body = b""
        request = _decode_request(rest)
        self._choices = request.n or 1
        if request.previous_response_id:
            turn = hash(request.previous_response_id)
            self._continues_own = turn in self._received
            if self._is_foreign(turn):
                self._mark(turn)
        messages = request.messages or request.input
        if not messages:
            return None
        if isinstance(messages, str):
            prompt = hash((1, messages.strip()))
        else:
            prompt = self._read_messages(messages, skipped)
            if len(body) >= LONG_BODY_BYTES:
                self._long_body = body
                self._skipped_bytes = body.rfind(messages[-1])
                self._skipped_messages = skipped + len(messages) - 1
        self._replies.setdefault(prompt, ())
        return prompt

    def _read_messages(self, messages: list[Raw], skipped: int) -> int:
        """Check the model's last turn in these messages, and return their hash as a prompt."""
        last = _decode_part(messages[-1])
        turn: list[_Part] = []
        for count in range(len(messages), 0, -1):
            message = last if count == len(messages) else _decode_part(messages[count - 1])
            if message.role == "assistant" or message.type in _MODEL_ITEMS:
                turn.insert(0, message)
            elif turn:
                self._check(hash((skipped + count, _text_of([message]))), _text_of(turn))
                break
        self._last_message = _text_of([last])
        return hash((skipped + len(messages), self._last_message))

    def _check(self, prompt: int, text: str) -> None:
        turn = hash((prompt, text))
        self._continues_own = hash(text) in self._texts
        if self._continues_own or not self._is_foreign(turn):
            return
        if (bodies := self._replies.get(prompt)) is not None:
            own = (each for body in bodies for each in _read_reply(body)[0])
            if len(text) < DISTINCTIVE_CHARS or any(text in each for each in own):
                return
        if json.dumps(text) not in self._run.journal.task:  # The agent may change `run.task`.
            self._mark(turn)

    def _is_foreign(self, turn: int) -> bool:
        return turn not in self._received and turn in self._worker.known

    def _mark(self, turn: int) -> None:
        """Mark this run, and those that are trained on the turn and have no result yet."""
        for each in self._worker.runs:
            if (each is self or each._received.get(turn)) and not each._run.over:
                each._run.note_shared_turn()


def _read_prompts(body: bytes) -> list[str]:
    """Return the text of a request, or of each prompt if it is a batch."""
    try:
        prompt = _decode_prompt(body)
    except _UNREADABLE:
        return [""]
    plain = prompt.prompt or prompt.text
    if plain and not isinstance(plain, _Part):
        return [plain] if isinstance(plain, str) else plain
    others = prompt.system, prompt.instructions, prompt.input
    parts = [*(_Part(content=each) for each in others if each), *prompt.messages]
    return ["\n".join(_text_of([part]) for part in parts)]


def _read_reply(body: bytes) -> tuple[list[str], str | None]:
    """Return the text of each choice of a reply or a stream, and the id of a Responses reply."""
    if body.lstrip().startswith(b"{"):
        events = [body]
    else:
        events = [line[5:] for line in body.splitlines() if line.startswith(b"data:")]
    choices: defaultdict[int, list[_Part]] = defaultdict(list)
    for data in reversed(events):  # The last event of a Responses stream has it all.
        try:
            event = _decode_reply(data)
        except _UNREADABLE:
            continue
        event = event.response or event
        if event.output is not None:
            return [_text_of(event.output)], event.id
        for choice in event.choices or [event]:
            part = choice.delta or choice.content_block or choice.message
            if not isinstance(part, _Part):
                part = _Part(content=choice.content)
            choices[choice.index if event.choices else 0].append(part)
    return [_text_of(parts[::-1]) for parts in choices.values()], None


def _text_of(parts: list[_Part]) -> str:
    """Return the text of these parts without reasoning, followed by the ids of their tool calls."""
    texts = []
    ids = []
    pending = parts[::-1]
    while pending:
        part = pending.pop()
        if part.type == "reasoning":
            continue
        content = part.text or part.content or part.output or ""
        if isinstance(content, str):
            texts.append(content)
        else:
            pending += content[::-1]
        ids.append(part.id if part.type == "tool_use" else part.call_id)
        if part.tool_calls:
            ids += [call.id for call in part.tool_calls]
    return "".join(texts).strip() + "".join(filter(None, ids))
