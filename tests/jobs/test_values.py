"""Tasks, results and steps keep their types in a job, also after a kill (W39, W18)."""

import json

import pytest

from tests.jobs.support import finish, python

pytestmark = pytest.mark.new_interpreters

SCRIPT = """
import dataclasses, datetime, enum, math, os, signal, sys, threading
import httpx, numpy, quiesce

URL, SOURCE, LIFE = sys.argv[1:4]

class Answer(enum.Enum):
    YES = "yes"

@dataclasses.dataclass
class Hit:
    page: tuple

@dataclasses.dataclass
class Unknown:  # The agent does not refer to it.
    def twice(self):
        return 2

def values():
    day = datetime.date(2020, 1, 2)
    return {"z": (2, 3), 7: {5: Answer.YES}, "a": [Hit((day,)), {1}, numpy.eye(1), -math.inf]}

def is_right(value):
    has_classes = value[7][5] is Answer.YES and type(value["a"][0]) is Hit
    return has_classes and repr(value) == repr(values())

@quiesce.step
def look_up():
    open("steps", "a").write("x")
    return values()

async def agent(task):
    found = look_up()
    async with httpx.AsyncClient() as client:
        messages = [{"role": "user", "content": task["name"]}]
        await client.post(f"{URL}/v1/chat/completions", json={"model": "m", "messages": messages})
    reward = is_right(task["values"]) and is_right(found) and task["other"].twice() == 2
    return {"reward": reward, "values": values(), "lock": threading.Lock()}

def check(group):
    for one in group:
        assert one.reward == 1, one.result
        assert is_right(one.result["values"]) and is_right(one.task["values"])

if __name__ == "__main__":
    tasks = [{"name": "first", "values": values(), "other": Unknown()}]
    given = {"play": None, "list": tasks, "iterable": iter(tasks)}[SOURCE]
    with quiesce.BlockingJob("run", agent=agent, model=URL, tasks=given) as job:
        [group] = job.play(1, tasks) if given is None else next(job.stream(1))
        check(group)
        if LIFE == "1":
            job.save()
            os.kill(os.getpid(), signal.SIGKILL)
        check(job.fork(group[0], 1, n=1))
        print(open("steps").read())
        check(*job.evaluate([tasks[0] | {"name": "second"}]))
"""


@pytest.mark.parametrize("source", ["play", "list", "iterable"])
def test_values_of_the_script_keep_their_types_through_a_kill(model, tmp_path, source):
    (tmp_path / "train.py").write_text(SCRIPT)
    for life, ending in [(1, (-9, "")), (2, (0, "x\n"))]:
        with python("train.py", model.url, source, life, cwd=tmp_path) as process:
            code, output, errors = finish(process)
        assert (code, output) == ending, errors
    assert not model.repeated


def test_a_run_gives_its_agent_typed_cells_and_writes_plain_json(model, tmp_path):
    pq = pytest.importorskip("pyarrow.parquet")
    import pyarrow as pa

    points = pa.array([[(7, float("nan"))]], pa.map_(pa.int8(), pa.float64()))
    days = pa.array([1], pa.date32())
    pq.write_table(pa.table({"day": days, "points": points}), tmp_path / "tasks.parquet")
    (tmp_path / "agent.py").write_text(
        "def run(task):\n"
        "    return {'reward': task['day'].day, 'keys': set(task['points']), 'day': task['day']}\n"
    )
    arguments = "run", "tasks.parquet", "--agent", "agent:run", "--model", model.url, "--out", "out"
    for _ in range(2):
        with python("-m", "quiesce", *arguments, cwd=tmp_path) as process:
            code, _, errors = finish(process)
        assert code == 0, errors
    row = json.loads((tmp_path / "out/results.jsonl").read_text())
    assert row["task"] == '{"day": "1970-01-02", "points": {"7": null}}'
    assert row["result"] == '{"reward": 2, "keys": [7], "day": "1970-01-02"}'
