"""Which prompts show that a run calls the model for another."""

import json

import pytest

from quiesce.servers.agent import quotes
from quiesce.servers.agent.conversations import WorkerTurns
from tests.unit.quiesce.servers.agent.talking_runs import Run, chat, marks

SHARED = "Think step by step."
QUESTIONS = [
    "How many legs has a spider?",
    "How many legs has a dog?",
    "求方程x^2+3x+2=0的所有实数解",
]
LONG = "It has eight legs, because it is an arachnid, and all of those have eight."
APIS = {
    "chat": lambda text: {"messages": [{"role": "user", "content": text}]},
    "parts": lambda text: {"messages": [{"content": [{"type": "text", "text": text}]}]},
    "anthropic": lambda text: {"system": text, "messages": [{"content": "Go."}]},
    "responses": lambda text: {"input": text, "text": {"format": {"type": "text"}}},
    "completions": lambda text: {"prompt": text},
    "generate": lambda text: {"text": text},
}


@pytest.fixture
def worker():
    return WorkerTurns()


@pytest.fixture
def runs(worker):
    return [Run(worker, {"system": SHARED, "question": each}) for each in QUESTIONS]


def send(run, text, reply="ok", **options):
    run.call(APIS["chat"](text), chat({"role": "assistant", "content": reply}), **options)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("follower", [1, 2])
def test_a_prompt_with_only_the_task_of_another_run_marks_both(runs, api, follower):
    runs[0].call(APIS[api](f"{SHARED} Q:{QUESTIONS[follower]}A:"))
    assert not any(marks(runs))
    runs[0].call(APIS[api](f"{SHARED} Q:{QUESTIONS[0]}A:"))
    assert marks(runs) == [True, follower == 1, follower == 2]


def test_a_passage_may_contain_the_answer_of_another_task(worker):
    runs = [Run(worker, {"answer": answer}) for answer in ("Eight", "World War II")]
    send(runs[0], "Plan.")
    send(runs[0], "Summarize: It was built before World War II began.")
    assert not any(marks(runs))


def test_each_prompt_of_one_request_is_checked_alone(runs):
    runs[0].call({"prompt": QUESTIONS[:2]})
    assert marks(runs) == [True, True, False]


@pytest.mark.parametrize("why", ["example", "untrained", "ended", "in a call", "received"])
def test_the_task_of_another_run_may_be_quoted(runs, why):
    send(runs[0], "Plan.", f"Ask: {QUESTIONS[1]}" if why == "received" else "ok")
    runs[1].over = why == "ended"
    runs[1].scheduler.subtasks.root.open_calls = why == "in a call"
    own = QUESTIONS[0] if why == "example" else ""
    send(runs[0], f"{QUESTIONS[1]} {own}", is_turn=why != "untrained")
    assert not any(marks(runs))


@pytest.mark.parametrize(
    ("prompt", "reply", "is_marked"),
    [("Solve.", LONG, True), ("Solve.", LONG[:40], False), (f"Repeat: {LONG}", LONG, False)],
)
def test_only_a_long_and_new_reply_shows_a_follower(runs, prompt, reply, is_marked):
    send(runs[0], "Plan.")
    send(runs[0], prompt, reply)
    send(runs[1], f"Is <{reply}> right?")
    assert marks(runs) == [is_marked, is_marked, False]


def test_runs_with_one_conversation_may_quote_each_other(runs):
    send(runs[0], "Solve.", LONG)
    send(runs[1], f"Improve <{LONG}>.")
    assert not any(marks(runs))


def test_the_index_keeps_only_the_texts_of_live_runs(monkeypatch):
    monkeypatch.setattr(quotes, "SPARE_TEXTS", 0)
    worker = WorkerTurns()
    live = Run(worker, QUESTIONS[0])
    for number in range(20):
        Run(worker, f"What is the square of {number}, exactly?").over = True
    assert worker.texts.find(f"{live.task} What is the square of 3, exactly?") == [live.task]


def test_the_index_soon_forgets_long_texts(worker):
    texts = [f"Book {number}: {'many words ' * 100_000}".strip() for number in range(8)]
    for text in texts:
        Run(worker, text).over = True
    assert worker.texts.find(texts[0]) == []


def test_a_later_turn_may_repeat_the_system_prompt(runs):
    system = {"role": "system", "content": f"If in doubt, say: {LONG}"}
    ask = {"role": "user", "content": "Go."}
    first = {"role": "assistant", "content": "ok"}
    send(runs[0], "Plan.")
    runs[0].call({"messages": [system, ask]}, chat(first))
    runs[0].call({"messages": [system, ask, first, ask]}, chat(first | {"content": LONG}))
    runs[1].call({"messages": [system, ask]})
    assert not any(marks(runs))


def test_every_text_of_a_large_task_is_its_own(worker):
    passages = [f"Passage number {number} of all." for number in range(400)]
    runs = [Run(worker, passages), Run(worker, passages[:2])]
    runs[0].journal.task = json.dumps(passages)
    for passage in passages[:2]:
        send(runs[0], passage)
    assert not any(marks(runs))
