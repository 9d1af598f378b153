"""A trainer with a curriculum and a filter, which kills itself: `recipe_trainer.py URL KIND STEP`.

It prints a line of JSON for each step, and its checkpoints are those of every second step.
"""

import asyncio
import datetime
import json
import os
import random
import signal
import sys
from collections import Counter

import httpx

import quiesce

URL, KIND, KILL_AT = sys.argv[1:4]
TASKS, EPOCHS = 6, 2


def task_of(epoch, number):
    day = datetime.date(2020, 1, 1 + number)
    return {"name": f"e{epoch}n{number}", "data": bytes([255, number]), "day": day}


class Curriculum:
    """Shuffles each epoch, and counts the groups that the trainer reports."""

    def __init__(self):
        self.random = random.Random(0)
        self.order = []
        self.epoch = 0
        self.reports = Counter()

    def __iter__(self):
        if not self.order:
            self.order = self.random.sample(range(TASKS), TASKS)
        while self.order:
            yield task_of(self.epoch, self.order.pop())

    def set_epoch(self, epoch):
        self.epoch = epoch

    def state_dict(self):
        return {"random": self.random.getstate(), "order": self.order, "reports": self.reports}

    def load_state_dict(self, state):
        self.random.setstate(state["random"])
        self.order = state["order"]
        self.reports = state["reports"]


async def agent(task):
    number = task["data"][1]
    assert task["day"].day == 1 + number
    async with httpx.AsyncClient(timeout=None, verify=False) as client:
        message = {"role": "user", "content": f"{task['name']}/{task['generation']}"}
        await client.post(f"{URL}/v1/chat/completions", json={"messages": [message]})
    return {"reward": float(number % 3 and task["generation"]), "entropy": float("nan")}


async def main():
    curriculum = Curriculum()
    generator = (task_of(epoch, n) for epoch in range(EPOCHS) for n in range(TASKS))
    source = {"tasks": curriculum, "epochs": EPOCHS} if KIND == "sampler" else {"tasks": generator}
    options = {"group_size": 2, "policy_options": {"reset_cache": False}, **source}
    async with quiesce.Job("job", agent=agent, model=URL, fingerprint=KIND, **options) as job:
        async with job.new_weights():
            pass
        async for groups in job.stream(2, keep=lambda group: group[0].reward != group[1].reward):
            curriculum.reports[job.step] += len(groups)
            assert all(type(group[0].task["day"]) is datetime.date for group in groups)
            names = [group[0].task["name"] for group in groups]
            print(json.dumps([job.step, names, curriculum.reports]), flush=True)
            async with job.new_weights():
                pass
            if job.step % 2 == 0:
                await job.checkpoint()
            if job.step == int(KILL_AT):
                await job.save()
                os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main())
