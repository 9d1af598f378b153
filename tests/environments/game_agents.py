"""Games of TextArena and Gymnasium, with and without a declaration. The model picks each action."""

import json
import os
import sys

import gymnasium
import gymnasium.envs.toy_text  # Python finds a deadlock if two threads import it at once.
import httpx
import textarena

import quiesce

TURNS = 8
TALLY = os.open(os.environ.get("TALLY", os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
client = httpx.Client(timeout=None)

# The number of players, and the action for a number from 1 to 9.
TEXT_GAMES = {
    "Blackjack-v0": (1, lambda n: "[hit]" if n % 2 else "[stand]"),
    "ConnectFour-v0-train": (2, lambda n: f"[col {n % 7}]"),
    "GuessTheNumber-v0-raw": (1, lambda n: f"[{2 * n}]"),
    "KuhnPoker-v0": (2, lambda n: ("[check]", "[bet]", "[call]")[n % 3]),
    "Mastermind-v0": (1, lambda n: str([(n + at) % 6 + 1 for at in range(4)]).replace(",", "")),
    "Minesweeper-v0": (1, lambda n: f"[{n % 8} {3 * n % 8}]"),
    "PigDice-v0": (2, lambda n: "[roll]" if n > 2 else "[hold]"),
    "Sokoban-v0": (1, lambda n: ("[up]", "[down]", "[left]", "[right]")[n % 4]),
    "TicTacToe-v0": (2, lambda n: f"[{n - 1}]"),
    "2048-v0": (1, lambda n: ("[up]", "[down]", "[left]", "[right]")[n % 4]),
}
GAMES = [*TEXT_GAMES, "Blackjack-v1", "CartPole-v1", "FrozenLake-v1"]


class TextGame(textarena.Wrapper):
    def step(self, action):
        os.write(TALLY, f"{self.name}\n".encode())
        return super().step(action)


class GymGame(gymnasium.Wrapper):
    def step(self, action):
        os.write(TALLY, f"{self.name}\n".encode())
        return super().step(action)


@quiesce.checkpointed("reset", "step", "get_observation")
class DeclaredTextGame(TextGame):
    pass


@quiesce.checkpointed("reset", "step")
class DeclaredGymGame(GymGame):
    pass


def ask(task, messages, seen):
    messages.append({"role": "user", "content": f"{seen}" if messages else task["game"]})
    reply = client.post(f"{task['model']}/v1/chat/completions", json={"messages": messages})
    messages.append(reply.json()["choices"][0]["message"])
    return int(messages[-1]["content"])


def play_text_game(task, messages):
    players, action = TEXT_GAMES[task["game"]]
    rewards = []
    is_over = True
    for turn in range(TURNS):
        if is_over:
            game = (DeclaredTextGame if task["declared"] else TextGame)(
                textarena.make(task["game"])
            )
            game.name = task["game"]
            game.reset(num_players=players, seed=turn)
        is_over, _ = game.step(action(ask(task, messages, game.get_observation())))
        if is_over:
            rewards.append(game.close())
    return rewards, game.get_observation()


def play_gym_game(task, messages):
    game = (DeclaredGymGame if task["declared"] else GymGame)(gymnasium.make(task["game"]))
    game.name = task["game"]
    seen, _ = game.reset(seed=7)
    rewards = []
    for _ in range(TURNS):
        action = ask(task, messages, seen) % int(game.action_space.n)
        seen, reward, is_over, is_cut, _ = game.step(action)
        rewards.append(reward)
        if is_over or is_cut:
            seen, _ = game.reset()
    return rewards, seen


def play(task):
    messages = []
    ending = (play_text_game if task["game"] in TEXT_GAMES else play_gym_game)(task, messages)
    return {"reward": 0, "ending": repr(ending), "messages": messages}


def main():
    model, way = sys.argv[1:]
    tasks = [{"game": game, "model": model, "declared": way == "declared"} for game in GAMES]
    if way == "plain":
        print(json.dumps([play(task) for task in tasks]))
        return
    with quiesce.BlockingJob("job", agent=play, model=model, group_size=1) as job:
        rollouts = [rollout for [rollout] in job.play(1, tasks)]
    assert not any(rollout.ran_again for rollout in rollouts)
    print(json.dumps([rollout.result for rollout in rollouts]))
