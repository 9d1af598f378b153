"""A hosted sandbox of E2B. A restore connects to the same sandbox.

This is tested with the real SDK against a mock of the service, and never on the service itself.
"""

import shlex

from e2b import Sandbox

import quiesce

LIFETIME_S = 3600  # It has to cover a rollout and the downtime after a crash.


@quiesce.checkpointed("open", "run", mode="attach", close="close", leave_out=["sandbox"])
class HostedSandbox:
    def open(self):
        self.sandbox = Sandbox.create(timeout=LIFETIME_S)
        self.id = self.sandbox.sandbox_id

    def attach(self):
        self.sandbox = Sandbox.connect(self.id, timeout=LIFETIME_S)  # This raises if it is gone.

    def run(self, command):
        # A repeat waits for the lock of the first try, and then only reads its output.
        output = f"$HOME/.output-{quiesce.call_id()}"
        once = f"[ -e {output} ] || sh -c {shlex.quote(command)} > {output} 2>&1; cat {output}"
        return self.sandbox.commands.run(f"flock {output}.lock sh -c {shlex.quote(once)}").stdout

    def close(self):
        self.sandbox.kill()
