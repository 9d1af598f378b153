"""A finished run's folder holds each conversation once. With `-s`, the tests print its size."""

import os
import random
import signal
import zlib
from array import array
from pydoc_data.topics import topics

import pytest
from starlette.responses import JSONResponse

from quiesce.rollouts import conversation, read
from tests.jobs.run_folder import AGENT, Folder
from tests.jobs.support import finish, python, tasks_of

TEXT = "".join(dict.fromkeys(topics.values()))  # Python's manual
TOKEN_CHARS = 4
PROMPT_CHARS = 4000
REPLY_CHARS = 800
OBSERVATION_CHARS = 1200
SAMPLES = 4
TALKING = ("--agent", f"{__name__}:converse", "-n", SAMPLES)
KILLED_IN_CLEANUP = """
import itertools, os, pathlib, signal, sys
from quiesce.cli import main

deletions = itertools.count()
results, at = int(sys.argv[1]), int(sys.argv[2])

def kill_at_deletion(event, _):
    if event in ("os.remove", "os.rmdir"):
        is_finished = pathlib.Path("out/results.jsonl").read_text().count("\\n") == results
        if is_finished and next(deletions) == at:
            os.kill(os.getpid(), signal.SIGKILL)

sys.addaudithook(kill_at_deletion)
main(sys.argv[3:])
"""


@pytest.fixture
def folder(tmp_path, model):
    return Folder(tmp_path, model)


async def converse(task, http):
    url = f"{os.environ['OPENAI_BASE_URL']}/chat/completions"
    messages = [{"role": "user", "content": task["prompt"]}]
    for _ in range(task["turns"]):
        reply = await http.post(url, json={"messages": messages}, timeout=None)
        messages.append(reply.json()["choices"][0]["message"])
        observation = text_after(joined(messages), OBSERVATION_CHARS)
        messages.append({"role": "user", "content": observation})
    return 1.0


def joined(messages):
    return "".join(message["content"] for message in messages)


def text_after(said, chars):
    """Return what follows in the text, so that a conversation repeats nothing."""
    end = TEXT.index(said) + len(said)
    return TEXT[end : end + chars]


def ids_of(text):
    starts = range(0, len(text), TOKEN_CHARS)
    return [zlib.crc32(text[at : at + TOKEN_CHARS].encode()) % 150_000 for at in starts]


def reply_to(request):
    said = joined(request["messages"])
    text = text_after(said, REPLY_CHARS)
    choice = {"message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
    if not request.get("return_token_ids"):
        return JSONResponse({"choices": [choice]})
    ids = ids_of(text)
    dice = random.Random(text)
    logprobs = [{"logprob": each} for each in array("f", [-dice.expovariate(2) for _ in ids])]
    choice |= {"token_ids": ids, "logprobs": {"content": logprobs}}
    return JSONResponse({"choices": [choice], "prompt_token_ids": ids_of(said)})


def text_of(history):
    turns = conversation(history)["turns"]
    return "".join(one["text"] for turn in turns for one in turn["messages"] + turn["reply"])


def size_of(folder):
    files = (path.stat() for path in folder.rglob("*") if path.is_file())
    return sum({file.st_ino: file.st_size for file in files}.values())


def logs_in(folder):
    return list(folder.rglob("rows-*.log"))


@pytest.mark.parametrize(
    ("tasks", "turns", "options"),
    [(25, 2, ()), (2, 40, ()), (2, 40, ("--token-ids",))],
    ids=["short", "long", "long_with_tokens"],
)
def test_a_finished_run_takes_at_most_two_and_a_half_times_its_text(
    folder, model, tasks, turns, options
):
    def reply_unless_held(_):
        *_, request = model.requests[-1]
        return None if model.holds("", len(request["messages"]) // 2) else reply_to(request)

    model.refuse = reply_unless_held
    starts = range(0, tasks * PROMPT_CHARS, PROMPT_CHARS)
    folder.write([{"prompt": TEXT[at : at + PROMPT_CHARS], "turns": turns} for at in starts])
    # A snapshot links the log after a restart, as it does after every 16 MiB.
    folder.kill_at_turn(turns - 1, *options, agent=TALKING)
    assert folder.run(*options, agent=TALKING)[0] == 0

    texts = list(map(text_of, read(folder.out)))
    chars = PROMPT_CHARS + turns * REPLY_CHARS + (turns - 1) * OBSERVATION_CHARS
    assert sorted(texts) == sorted(SAMPLES * [TEXT[at : at + chars] for at in starts])
    text_bytes = len("".join(texts).encode())
    print(f"{size_of(folder.out) / text_bytes:.2f} times {text_bytes:,} bytes of text")
    assert logs_in(folder.out) == []
    assert size_of(folder.out) <= 2.5 * text_bytes


@pytest.mark.sampled(3)
@pytest.mark.parametrize("deletion", range(20))
def test_a_kill_while_the_log_is_released_loses_nothing(folder, model, deletion):
    tasks = tasks_of("", 3)
    folder.write(tasks[:2])
    folder.kill_at_turn(2)
    line = ("run", "tasks.jsonl", "--model", model.url, "--out", "out", *AGENT)
    with python("-c", KILLED_IN_CLEANUP, 2, deletion, *line, cwd=folder.path) as process:
        assert finish(process)[0] == -signal.SIGKILL
    model.calls.clear()

    folder.write(tasks)
    assert folder.run()[0] == 0
    folder.assert_complete(tasks)
    assert {prompt for prompt, _ in model.calls} == {"st2/0"}
    assert [history.turns for history in read(folder.out, forkable=True)] == [3, 3, 3]
    assert logs_in(folder.out) == []
    assert folder.quiesce("verify", "out")[0] == 0
