"""Measures what kept rollouts cost to write, to find and to list.

Needs 4 GB in the temporary folder.

python -m benchmarks.kept_rollouts
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from attrs import evolve

from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.history import History
from quiesce.storage.journal.deltas import Patcher
from quiesce.storage.journal.journal import Beginning, Entry, Record
from quiesce.util.reply import Reply

READ, GENERATED = 300, 200  # new tokens in each turn
ROLLOUTS = 100_000
LOOKS = ("--id p77777", "--limit 20", "--sort reward --desc --limit 20", "")


def history_of(turns: int) -> History:
    """Return a history whose replies are in vLLM's format, with token ids and logprobs."""
    dice, bodies = random.Random(1), Patcher()
    ids, messages, entries, rows = list[int](), list[dict[str, str]](), [], {}
    for number in range(1, turns + 1):
        ids += dice.choices(range(100_000), k=READ)
        messages.append({"role": "user", "content": dice.randbytes(2 * READ).hex()})
        request = bodies.patch(number, json.dumps({"messages": messages}))
        generated = dice.choices(range(100_000), k=GENERATED)
        logprobs = [-dice.random() for _ in generated]
        messages.append({"role": "assistant", "content": dice.randbytes(2 * GENERATED).hex()})
        content = [
            {"token": "word", "logprob": logprob, "bytes": [119, 111, 114, 100], "top_logprobs": []}
            for logprob in logprobs
        ]
        choice = {"message": messages[-1], "token_ids": generated, "logprobs": {"content": content}}
        body = json.dumps({"choices": [choice], "prompt_token_ids": ids}, separators=(",", ":"))
        call, reply = f"call-{number}", Reply(200, (), body.encode())
        route = "policy", "POST", "/v1/chat/completions", "0" * 64
        entries.append(Entry(number, *route, call, reply, row=f"p0/{call}", request=request))
        rows[f"p0/{call}"] = {
            "prompt_token_ids": [*ids],
            "token_ids": generated,
            "logprobs": logprobs,
        }
        ids += generated
    journal = Record(Beginning("00", 0, 0), tuple(entries), task="{}")
    return History(rollout_id="p0", journal=journal, finished=True, result={"reward": 1}, rows=rows)


async def keep(folder: Path, history: History, times: int) -> str:
    archive, began_s = RolloutArchive(folder), time.process_time()
    for number in range(times):
        await archive.keep(evolve(history, rollout_id=f"p{number}"), 1)
    cpu_s = time.process_time() - began_s
    size_bytes = sum(file.stat().st_size for file in os.scandir(folder))
    return f"{size_bytes / times / 1e3:,.0f} kB and {cpu_s / times * 1e3:.1f} ms of CPU each"


def look(folder: Path, options: str) -> str:
    command = [sys.executable, "-m", "quiesce", "rollouts", str(folder), *options.split()]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _, _, used = os.wait4(process.pid, 0)
    return f"{used.ru_utime + used.ru_stime:.1f} s of CPU, {used.ru_maxrss / 1e3:.0f} MB"


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        many = Path(scratch, "many")
        print(f"{ROLLOUTS:,} rollouts:", asyncio.run(keep(many, history_of(1), ROLLOUTS)))
        for options in LOOKS:
            print(f"quiesce rollouts {options}:", look(many, options))
        for turns in (10, 50, 200):
            folder = Path(scratch, str(turns))
            print(f"{turns} turns:", asyncio.run(keep(folder, history_of(turns), 5)))


if __name__ == "__main__":
    main()
