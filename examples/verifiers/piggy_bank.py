"""A taskset of verifiers.v1, with a tool server that has state. It knows nothing of quiesce."""

import verifiers.v1 as vf

__all__ = ["BankTaskset"]


class BankState(vf.State):
    coins: int = 0


class BankTools(vf.Toolset[vf.ToolsetConfig, BankState]):
    TOOL_PREFIX = "bank"

    @vf.tool
    def deposit(self, coins: int) -> str:
        """Put up to 3 coins into the piggy bank."""
        self.state.coins += min(coins, 3)
        return f"The bank has {self.state.coins} coins."


class BankData(vf.TaskData):
    goal: int


class BankTask(vf.Task[BankData, BankState]):
    @classmethod
    def toolsets(cls, config):
        return [BankTools(vf.ToolsetConfig())]

    @vf.reward(weight=1.0)
    async def closeness(self, trace: vf.Trace) -> float:
        return 1 / (1 + abs(self.data.goal - trace.state.coins))


class BankTaskset(vf.Taskset[BankTask, vf.TasksetConfig]):
    def load(self):
        for goal in range(7, 11):
            yield BankTask(BankData(prompt=f"Save {goal} coins.", goal=goal), self.config.task)


if __name__ == "__main__":
    BankTools.run()
