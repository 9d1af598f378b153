"""DBOS on SQLite: a workflow for each rollout, and a step for each model call and tool call."""

from __future__ import annotations

from dbos import DBOS, SetWorkflowID

from benchmarks.peers.loop import checksum_of_history, contend, generate, script_of, setup
from benchmarks.workload import Message, Shell

model_step = DBOS.step()(generate)


@DBOS.step()
async def tool_step(files: dict[str, str], command: str) -> tuple[Message, dict[str, str]]:
    shell = Shell(setup().shape.observed_tokens, files)
    return shell.run(command), shell.files


@DBOS.workflow()
async def rollout(number: int) -> str:
    script = script_of(number)
    files, history = {}, [script.prompt()]
    for _ in range(script.turns):
        reply = await model_step(number, history)
        output, files = await tool_step(files, reply["content"])
        history += [reply, output]
    return checksum_of_history(history)


async def play_all() -> list[str]:
    database = f"sqlite:///{setup().folder}/dbos.sqlite"
    options = {"system_database_url": database, "enable_otlp": False, "log_level": "ERROR"}
    DBOS(config={"name": "benchmark", **options})
    DBOS.launch()
    handles = []
    for number in range(setup().shape.rollouts):
        with SetWorkflowID(f"rollout-{number}"):
            handles.append(await DBOS.start_workflow_async(rollout, number))
    return [await handle.get_result() for handle in handles]


if __name__ == "__main__":
    contend(play_all)
