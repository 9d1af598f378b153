"""A model server in a process of its own, which has the weights 0 whenever it starts.

The id of each token is the number of the weights that sampled it.
"""

import contextlib
import json
import math
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

# reports: whether replies name their version. drops: how many more chats lose their connection.
# busy: how many more resets of the cache fail. stale: whether it has what other weights computed.
STATE = {"weights": 0, "reports": False, "drops": 0, "busy": 0, "stale": False, "chats": 0}
STATE["stalls_after"] = math.inf  # Later chats never end.
STATE["prefix"] = ""  # of the versions that it reports


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        listing = {"data": [{"id": "policy", "owned_by": "vllm"}]}
        self.reply({"/v1/models": listing, "/state": STATE}.get(self.path))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/state":
            STATE.update(body)
            self.reply({})
        elif self.path.startswith("/reset_prefix_cache"):
            is_busy = STATE["busy"] > 0
            STATE.update(busy=max(0, STATE["busy"] - 1), stale=STATE["stale"] and is_busy)
            self.reply({"success": not is_busy})
        elif self.path != "/v1/chat/completions":
            self.reply(None)
        elif STATE["drops"]:
            STATE["drops"] -= 1
        else:
            self.chat()

    def chat(self):
        STATE["chats"] += 1
        if STATE["chats"] > STATE["stalls_after"]:
            threading.Event().wait()
        token = STATE["weights"]
        message = {"role": "assistant", "content": "stale" if STATE["stale"] else "fresh"}
        choice = {"index": 0, "message": message, "finish_reason": "stop", "token_ids": [token]}
        choice["logprobs"] = {"content": [{"token": "x", "logprob": -0.5}]}
        if STATE["reports"]:
            version = f"{STATE['prefix']}{token}" if token else "default"
            choice["weight_versions"] = [{"version": version, "start": 0, "end": 1}]
        self.reply({"choices": [choice], "prompt_token_ids": [1]})

    def reply(self, body):
        data = json.dumps(body).encode()
        self.send_response(404 if body is None else 200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class WeightsServer:
    """Starts and kills the server's process, always on the same port."""

    def __init__(self):
        self._port = 0
        self.start()
        self.url = f"http://127.0.0.1:{self._port}"

    def start(self):
        command = [sys.executable, "-P", __file__, str(self._port)]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE)
        self._port = int(self._process.stdout.readline())

    def kill(self):
        self._process.kill()
        self._process.communicate()

    def set(self, **state):
        httpx.post(f"{self.url}/state", json=state, timeout=None).raise_for_status()

    def get(self, name):
        return httpx.get(f"{self.url}/state", timeout=None).json()[name]

    def load(self, weights):
        self.set(weights=weights, stale=True)


@contextlib.contextmanager
def running():
    server = WeightsServer()
    try:
        yield server
    finally:
        server._process.kill()
        server._process.wait()
        server._process.stdout.close()


async def agent(task):
    replies = []
    async with httpx.AsyncClient(timeout=None, verify=False) as client:
        for turn in range(2):
            body = {"model": "policy", "messages": [{"role": "user", "content": str(turn)}]}
            reply = await client.post(f"{task['url']}/v1/chat/completions", json=body)
            replies.append(reply.json()["choices"][0]["message"]["content"])
    return float(replies == ["fresh", "fresh"])


if __name__ == "__main__":
    http_server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
    print(http_server.server_port, flush=True)
    http_server.serve_forever()
