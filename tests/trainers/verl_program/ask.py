"""A program that asks the model for one card, and writes it to a file."""

import json
import os
import sys
from pathlib import Path
from urllib.request import Request, urlopen

game, member = map(int, sys.argv[1:])
messages = [{"role": "user", "content": f"Game {game}, player {member}."}]
body = json.dumps({"model": "policy", "messages": messages, "player": [game, member, 0]})
url = f"{os.environ['OPENAI_BASE_URL']}/chat/completions"
with urlopen(Request(url, body.encode(), {"content-type": "application/json"})) as reply:
    Path("card").write_text(json.load(reply)["choices"][0]["message"]["content"])
