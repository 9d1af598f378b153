"""A command-line agent that writes a large random file in its first turn."""

import json
import os
import subprocess
import sys
import urllib.request

messages = [{"role": "user", "content": sys.argv[1]}]
for command in ("head -c 40000000 /dev/urandom > data; sha256sum data > sum", "cat sum", "cat sum"):
    request = urllib.request.Request(
        f"{os.environ['OPENAI_BASE_URL']}/chat/completions",
        json.dumps({"model": "m", "messages": messages}).encode(),
        {"content-type": "application/json"},
    )
    with urllib.request.urlopen(request) as reply:
        messages.append(json.load(reply)["choices"][0]["message"])
    output = subprocess.check_output(["bash", "-c", command], text=True)
    messages.append({"role": "user", "content": output})
sys.exit(messages[-1] != messages[-3])
