"""A taskset whose reward drops its trace, or fails in its first attempt, as the task says."""

import verifiers.v1 as vf

__all__ = ["PickyTaskset"]


class PickyData(vf.TaskData):
    drops: bool = False
    fails_in: str = ""


class PickyTask(vf.Task[PickyData]):
    async def setup(self, trace):
        self._fail_once(trace, "setup")

    @vf.reward(weight=1.0)
    async def correct(self, trace) -> float:
        if self.data.drops:
            trace.drop("no answer key")
        self._fail_once(trace, "reward")
        return 0.5

    def _fail_once(self, trace, stage):
        if stage == self.data.fails_in and trace.attempt == 1:
            raise RuntimeError("The first attempt fails.")


class PickyTaskset(vf.Taskset[PickyTask, vf.TasksetConfig]):
    def load(self):
        yield PickyTask(PickyData(prompt="Say yes."), self.config.task)
