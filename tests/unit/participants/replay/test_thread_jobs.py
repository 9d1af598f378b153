"""A thread's wait for another is recognised by its bytecode, which each Python changes (H6)."""

import contextlib
import sys
import textwrap

import pytest

from quiesce.participants.replay.thread_jobs import is_locked

TRY = "try: int('1')\nexcept ValueError: pass\n"
WAITS = {
    "with": "with it: pass",
    "acquire": "it.acquire()",
    "acquire with a keyword": "it.acquire(timeout=5)",
    "get with a keyword": "it.get(timeout=5)",
    "while": "while it: it.sleep(1)",
    "for inside while": "while it:\n for _ in 'ab': it.sleep(1)",
    "retry": "while True:\n try: return int('x')\n except ValueError: it.sleep(1)",
}
WORK = {
    "sleep": "it.sleep(1)",
    "for": "for _ in 'ab': it.sleep(1)",
    "long for": "for _ in 'ab':\n it.sleep(1)\n" + " int('1')\n" * 100,
    "after with": "with memoryview(b''): pass\nit.sleep(1)",
    "after try": f"{TRY}it.sleep(1)",
    "after try inside for": f"for _ in 'ab':\n{textwrap.indent(TRY, ' ')} it.sleep(1)",
    "after while": f"while not it:\n{textwrap.indent(TRY, ' ')}it.sleep(1)",
    "in a handler": "try: int('x')\nexcept ValueError: it.sleep(1)\nint('1')",
}


class Probe:
    """Stands for a built-in that blocks. It judges its caller's frame, and then ends the caller."""

    def judge(self, *_, **__):
        self.is_locked = is_locked(sys._getframe(1))
        raise InterruptedError

    acquire = get = sleep = __enter__ = __exit__ = judge


@pytest.mark.parametrize("shape", WAITS | WORK)
def test_a_wait_for_another_thread_is_told_from_work(shape):
    probe = Probe()
    names = {}
    exec("def run(it):\n" + textwrap.indent((WAITS | WORK)[shape], " "), names)
    with contextlib.suppress(InterruptedError):
        names["run"](probe)
    assert probe.is_locked == (shape in WAITS)
