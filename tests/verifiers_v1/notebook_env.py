"""A taskset that is scored by a file in the agent's workspace."""

import verifiers.v1 as vf

__all__ = ["NotebookTaskset"]


class NotebookTask(vf.Task[vf.TaskData]):
    async def setup(self, runtime):
        await runtime.write("notes", b"title\n")

    @vf.reward(weight=1.0)
    async def lines(self, runtime) -> float:
        return len((await runtime.read("notes")).splitlines())


class NotebookTaskset(vf.Taskset[NotebookTask, vf.TasksetConfig]):
    def load(self):
        yield NotebookTask(vf.TaskData(prompt="Take notes."), self.config.task)
