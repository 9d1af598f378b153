"""The host does not trust any response from the tool inside a sandbox."""

import json

import pytest

from quiesce.sandbox import Contents, SandboxError
from quiesce.sandboxes.backends.workspace import Layout, TrackedFolder, Workspace


def scan(path="/w/f", sparse=None, **node):
    seen = {"node": {"kind": "file", "size": 1, **node}, "stamp": "", "sparse": sparse}
    return json.dumps({"pages": {"0": ["", {path: seen}]}}).encode() + b"\n"


READ = b'{"lengths": [1]}\nx'
GARBAGE = {
    "nothing": [b""],
    "no JSON": [b"\xff\0"],
    "a list": [b"[]\n"],
    "nested": [b'{"x": ' + b"[" * 100_000],
    "a strange error": [b'{"error": {}}\n'],
    "broken off": [scan()[:-9]],
    "a device": [scan(kind="device"), READ],
    "a negative size": [scan(size=-1), READ],
    "half a letter": [scan("/w/\ud800"), READ],
    "an endless path": [scan("/" * 100_000), READ],
    "too large": [scan(size=1 << 62), READ],
    "one chunk many times": [scan(sparse=[0] * 11), b'{"lengths": %a}\n' % ([1] * 11) + b"x" * 11],
    "more bytes": [scan(), b'{"lengths": [2]}\nxx'],
    "fewer bytes": [scan(), READ[:-1]],
    "fewer chunks": [scan(), b'{"lengths": []}\n'],
}


@pytest.mark.parametrize("case", GARBAGE)
async def test_a_malformed_response_raises_a_sandbox_error_and_the_next_save_works(case):
    answers = list(GARBAGE[case])

    async def send(request):
        return answers.pop(0)

    workspace = Workspace(
        send, Layout([TrackedFolder("/w")], "/home", ""), max_bytes=10, gateway_url=""
    )
    contents = Contents()
    with pytest.raises(SandboxError):
        await workspace.save(contents)
    answers[:] = scan(), READ
    assert b"x" in map(contents.get, (await workspace.save(contents)).contents)
