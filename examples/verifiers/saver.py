"""An agent that plays the taskset in piggy_bank.py, which the tool server finds on PYTHONPATH.

export PYTHONPATH=$PWD
python saver.py > tasks.jsonl
quiesce run tasks.jsonl --agent saver:agent --model URL --out run
"""

import json

import quiesce

agent = quiesce.VerifiersAgent(
    {
        "taskset": {"id": "piggy-bank"},
        "agent": {"harness": {"id": "null"}, "runtime": {"type": "subprocess"}, "max_turns": 8},
    },
    sampling={"temperature": 1.0},
)

if __name__ == "__main__":
    for task in agent.tasks():
        print(json.dumps(task))
