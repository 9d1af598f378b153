"""An MCP server whose tool asks for a confirmation, and then has an effect outside the server.

A restore must not repeat that effect, so a codec saves the sessions.

    QUIESCE_TOKEN=... python mail.py SNAPSHOTS PORT
"""

import os
import sys
from pathlib import Path
from typing import Annotated

from mcp.server.mcpserver import Context, Elicit, MCPServer, Resolve
from mcp.server.transport_security import TransportSecuritySettings
from pydantic import BaseModel

from quiesce.gym import ResourceServer, serve

OUTBOX = Path(os.environ.get("OUTBOX", "outbox.txt"))
sent = {}


def rollout_of(context):
    return context.headers["x-quiesce-rollout"]


class Answer(BaseModel):
    yes: bool


def confirm(to: str) -> Elicit[Answer]:
    return Elicit(f"Really write to {to}?", Answer)


def send(to: str, text: str, answer: Annotated[Answer, Resolve(confirm)], context: Context) -> str:
    """Send a mail."""
    if not answer.yes:
        return "nothing was sent"
    with OUTBOX.open("a") as outbox:
        outbox.write(f"{rollout_of(context)} to {to}: {text}\n")
    mails = sent.setdefault(rollout_of(context), [])
    mails.append(to)
    return f"mail {len(mails)} is on its way to {to}"


def recipients(context: Context) -> list[str]:
    """Who got a mail."""
    return sent.get(rollout_of(context), [])


class Codec:
    def export_session(self, rollout_id):
        return sent.get(rollout_id, [])

    def import_session(self, rollout_id, state):
        sent[rollout_id] = state

    def drop_session(self, rollout_id):
        sent.pop(rollout_id, None)


def make_app():
    server = MCPServer("mail")
    for tool in (send, recipients):
        server.add_tool(tool)
    hosts = TransportSecuritySettings(allowed_hosts=["mail", "127.0.0.1:*"])
    return server.streamable_http_app(transport_security=hosts)


def mail(root, token):
    """Return the resource server for the mail tools.

    `root` is the folder of snapshots. `token` is the secret that protects the control routes.
    """
    return ResourceServer("mail", make_app(), Codec(), root=root, token=token)


if __name__ == "__main__":
    serve(mail(sys.argv[1], os.environ["QUIESCE_TOKEN"]).app, "127.0.0.1", int(sys.argv[2]))
