"""A shell on a SWE-ReX server, which outlives the job. A restore continues in the same shell."""

import shlex
import uuid

from swerex.runtime.abstract import BashAction, CloseBashSessionRequest, CreateBashSessionRequest
from swerex.runtime.remote import RemoteRuntime

import quiesce


@quiesce.checkpointed("open", "run", mode="attach", close="close", leave_out=["runtime"])
class Shell:
    def __init__(self, host, port, token):
        self.runtime = RemoteRuntime(host=host, port=port, auth_token=token)

    async def open(self):
        self.name = uuid.uuid4().hex
        request = CreateBashSessionRequest(session=self.name, startup_timeout=60)
        await self.runtime.create_session(request)
        await self._send('outputs=$(mktemp -d); cd "$(mktemp -d)"')

    async def attach(self):
        await self._send("true")  # This raises if the shell is gone.

    async def run(self, command):
        # The shell finishes a command whose client has died. Its repeat only reads the output.
        output = f"$outputs/{quiesce.call_id()}"
        once = f"[ -e {output} ] || eval {shlex.quote(command)} > {output} 2>&1"
        return await self._send(f"{once}; cat {output}")

    async def close(self):
        await self.runtime.close_session(CloseBashSessionRequest(session=self.name))

    async def _send(self, command):
        action = BashAction(command=command, session=self.name, check="ignore")
        return (await self.runtime.run_in_session(action)).output
