"""Agents that use the environments of this folder. They know nothing of snapshots."""

import json

from mcp import Client
from mcp.types import ElicitResult


async def ask(http, messages):
    reply = await http.post("http://policy/v1/chat/completions", json={"messages": messages})
    reply.raise_for_status()
    messages.append(reply.json()["choices"][0]["message"])
    return messages[-1]["content"]


async def walk(task, http):
    """Walk across the frozen lake until the episode ends."""
    observation = (await http.post("http://lake/reset", json={"seed": task["seed"]})).json()
    messages, rewards = [], []
    while not observation.get("done"):
        messages.append(
            {"role": "user", "content": f"You are at {observation['position']}. 0, 1, 2 or 3?"}
        )
        action = int(await ask(http, messages))
        observation = (await http.post("http://lake/step", json={"action": action})).json()
        rewards.append([observation["position"], observation["reward"]])
    return rewards


async def query(task, http):
    """Run the SQL statements that the model writes, until it replies "done"."""
    messages, answers = [{"role": "user", "content": task["question"]}], []
    while (reply := await ask(http, messages)) != "done":
        answers.append((await http.post("http://database/run", json={"sql": reply})).json())
        messages.append({"role": "user", "content": json.dumps(answers[-1])})
    return answers


async def write(task, http):
    """Call MCP tools with the official client. The model also answers their questions."""

    async def answer(context, question):
        messages.append({"role": "user", "content": question.message})
        return ElicitResult(action="accept", content={"yes": await ask(http, messages) == "yes"})

    async with Client("http://mail/mcp", elicitation_callback=answer) as mail:
        tools = [tool.name for tool in (await mail.list_tools()).tools]
        messages = [{"role": "user", "content": f"{task['wish']} Your tools: {tools}"}]
        while (reply := await ask(http, messages)) != "done":
            result = await mail.call_tool("send", json.loads(reply))
            messages.append({"role": "user", "content": result.content[0].text})
        return (await mail.call_tool("recipients")).structured_content["result"]
