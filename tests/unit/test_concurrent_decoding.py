"""Threads may decode a class for the first time at once, as the reads of concurrent forks do.

That crashes msgspec before 0.23, so `make test-lowest` fails here if such a release is allowed.
"""

import subprocess
import sys

PROGRAM = """
import sys, threading
import attrs, msgspec

def decode(barrier, kind):
    barrier.wait()
    decoded.append(msgspec.convert({"inner": {"number": 1}}, kind).inner.number)

decoded = []
sys.setswitchinterval(1e-6)
for _ in range(200):
    inner = attrs.make_class("Inner", ["number"])
    outer = attrs.make_class("Outer", ["inner"])
    inner.__annotations__, outer.__annotations__ = {"number": int}, {"inner": inner}
    arguments = (threading.Barrier(4), outer)
    threads = [threading.Thread(target=decode, args=arguments) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
print(sum(decoded))
"""


def test_threads_can_decode_a_new_class_at_once():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (0, "800\n"), done.stderr
