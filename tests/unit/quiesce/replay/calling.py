"""Plays blocking or async agents against a server that they could also reach without quiesce."""

import asyncio
import contextlib
import json
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from quiesce.gym import AgentServer
from quiesce.jobs.agents import loop_of
from quiesce.participants.gym.protocol import wire
from tests.gym_world import TOKEN, run_request

CHAT = "/v1/chat/completions"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def body(self):
        if "transfer-encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("content-length", 0)))
        body = b""
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            body += chunk
        return body

    def do_POST(self):
        body = self.body()
        if self.path.endswith(CHAT):
            self.server.calls.append((self.headers.get(wire.ROLLOUT), body.decode()))
        if body == b"hang" or (body == b"hang if recorded" and wire.ROLLOUT in self.headers):
            self.server.ended.wait()
            return
        self.send_response(400 if body == b"bad" else 200)
        if wire.CALL in self.headers and body != b"bad" and self.path.endswith(CHAT):
            self.send_header(wire.ROW, f"{self.headers[wire.ROLLOUT]}/{self.headers[wire.CALL]}")
        if body.startswith(b"data:"):
            self.send_header("content-type", "text/event-stream")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextlib.contextmanager
def echo_server(tls=None):
    """Yield a server whose `calls` hold the rollout, if any, and the body of each chat request."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        server.calls = []
        server.ended = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.ended.set()
            server.shutdown()


def post(url, text, **options):
    with urllib.request.urlopen(url + CHAT, text.encode(), **options) as response:
        return response.read().decode()


def ask(text):
    reply = post("http://policy", json.dumps({"messages": [{"role": "user", "content": text}]}))
    return json.loads(reply)["choices"][0]["message"]["content"]


async def play(agent, url, root, names="a", *, needs_tokens=True):
    """Play one rollout for each name, all at once, and return their replies."""
    async with httpx.AsyncHTTPTransport(verify=False) as inner:
        server = AgentServer(
            "agent",
            loop_of(agent),
            {"policy": url},
            root,
            TOKEN,
            inner=inner,
            allow_uncaptured=not needs_tokens,
        )
        runs = (server.run(run_request(name, task={"name": name})) for name in names)
        return await asyncio.gather(*runs)
