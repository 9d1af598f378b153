"""The agent of agents.py as a program, which keeps its numbers in a file of its workspace."""

import json
import os
import subprocess
import sys
import urllib.request

name, generation, turns = sys.argv[1:]
messages = [{"role": "user", "content": f"{name}/{generation}"}]
for _ in range(json.loads(turns)[int(generation)]):
    body = json.dumps({"messages": messages, "tools": [{"name": "bash"}]}).encode()
    with urllib.request.urlopen(f"{os.environ['OPENAI_BASE_URL']}/chat/completions", body) as reply:
        messages.append(json.load(reply)["choices"][0]["message"])
    line = f"echo +{messages[-1]['content'][0]} >> numbers; echo $(($(cat numbers)))"
    total = subprocess.check_output(line, shell=True, text=True).strip()
    messages.append({"role": "user", "content": total})
print(json.dumps({"reward": int(total), "texts": [message["content"] for message in messages]}))
