"""The training of train.py with verl's own `ToolAgentLoop`, which the glue in rollouts.py saves.

python train_own_loop.py FOLDER MODEL [OVERRIDE ...]
"""

import sys
from pathlib import Path

from game import TURNS
from train import main

HERE = Path(__file__).resolve().parent
QUIESCE = [
    "+actor_rollout_ref.rollout.agent.agent_loop_manager_class=rollouts.Manager",
    f"actor_rollout_ref.rollout.agent.agent_loop_config_path={HERE}/loops.yaml",
    "actor_rollout_ref.rollout.agent.default_agent_loop=saved_tool_agent",
]
LOOP = [
    f"actor_rollout_ref.rollout.multi_turn.tool_config_path={HERE}/tools.yaml",
    f"actor_rollout_ref.rollout.multi_turn.max_assistant_turns={TURNS}",
    f"reward.custom_reward_function.path={HERE}/game.py",
]

if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2], *QUIESCE, *LOOP, *sys.argv[3:])
