"""A program for 0.2.0 whose tool sends a mail. The call ends a second after `stopping` exists."""

import asyncio
import os
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce

client = httpx.AsyncClient(timeout=None)
sent = {}


def send_mail():
    with Path("outbox").open("a") as outbox:
        outbox.write("mail\n")


async def send(request):
    send_mail()
    while not await asyncio.to_thread(Path("stopping").exists):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await asyncio.sleep(1)
    session = request.headers["x-quiesce-rollout"]
    sent[session] = sent.get(session, 0) + 1
    return JSONResponse(sent[session])


class Codec:
    def export_session(self, rollout_id):
        return sent.get(rollout_id, 0)

    def import_session(self, rollout_id, state):
        sent[rollout_id] = state

    def drop_session(self, rollout_id):
        sent.pop(rollout_id, None)


app = Starlette(routes=[Route("/send", send, methods=["POST"])])
tool = quiesce.Tool(app, codec=Codec())


async def agent(task):
    return (await client.post("http://mail/send", json=task)).json()


async def main():
    import mailing_tool  # The servers import it too, so the app and the codec share `sent`.

    async with quiesce.Job(
        "job",
        agent="mailing_tool:agent",
        model=os.environ["MODEL"],
        tools={"mail": mailing_tool.tool},
        notices=[quiesce.Signal(grace_s=120)],
    ) as job:
        [[rollout]] = await job.play(1, [{}])
    return rollout.reward


if __name__ == "__main__":
    Path("reward").write_text(str(asyncio.run(main())))
