"""Agents on other people's libraries. None of them imports quiesce.

Each is called with a task, and finds its model in OPENAI_BASE_URL.
"""

import asyncio
import os
import sqlite3
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

import requests

os.environ.update(LITELLM_LOCAL_MODEL_COST_MAP="True", MSWEA_SILENT_STARTUP="1")
os.environ.update(MSWEA_COST_TRACKING="ignore_errors", MSWEA_GLOBAL_CONFIG_DIR="mini")

STACK_SERVER = """
from mcp.server.mcpserver import MCPServer

server = MCPServer("stack")
words = []

@server.tool()
def push(word: str) -> str:
    words.append(word)
    return " ".join(words)

server.run()
"""


def model_url():
    return os.environ["OPENAI_BASE_URL"]


def complete(messages):
    body = {"model": "scripted", "messages": messages}
    response = requests.post(f"{model_url()}/chat/completions", json=body, timeout=600)
    return response.json()["choices"][0]["message"]["content"]


def converse(task, tool, complete=complete):
    """Pass the model's replies to the tool until it says that it is done, and grade the last."""
    messages = [{"role": "user", "content": task["prompt"]}]
    while (reply := complete(messages)) != "Done.":
        messages.append({"role": "assistant", "content": reply})
        messages.append({"role": "user", "content": str(tool(reply)).strip()})
    return {"reward": float(messages[-1]["content"] == task["answer"])}


def python_in_a_temporary_file(task):
    def run(code):
        with tempfile.NamedTemporaryFile("w", suffix=".py") as script:
            print(code, file=script, flush=True)
            return subprocess.getoutput(f"{sys.executable} -S {script.name}")

    return converse(task, run)


def shell_in_a_folder_with_a_random_name(task):
    folder = uuid.uuid4().hex
    return converse(
        task, lambda line: subprocess.getoutput(f"mkdir -p {folder}; cd {folder}; {line}")
    )


def dspy_with_a_database(task):
    import dspy
    from dspy.lm15 import Message, Request

    def complete(messages):
        said = tuple(getattr(Message, each["role"])(each["content"]) for each in messages)
        return model(Request(model=model.model, messages=said)).text

    model = dspy.LM(
        "openai/scripted", api_base=model_url(), api_key="none", model_type="chat", cache=False
    )
    with tempfile.TemporaryDirectory() as folder:
        database = sqlite3.connect(Path(folder, "data"), isolation_level=None)
        return converse(task, lambda sql: database.execute(sql).fetchall(), complete)


def math_verify_in_a_blocking_agent(task):
    from math_verify import parse, verify

    def grade(answer):
        parsed = [parse(text, parsing_timeout=600) for text in ("$3/4$", answer)]
        return verify(*parsed, timeout_seconds=600)

    return converse(task, grade)


async def mcp_over_stdio(task):
    import mcp

    loop = asyncio.get_running_loop()
    server = mcp.StdioServerParameters(command=sys.executable, args=["-c", STACK_SERVER])
    async with mcp.stdio_client(server) as pipes, mcp.ClientSession(*pipes) as session:
        await session.initialize()

        def push(word):
            call = asyncio.run_coroutine_threadsafe(session.call_tool("push", {"word": word}), loop)
            return call.result().content[0].text

        return await asyncio.to_thread(converse, task, push)


async def litellm_with_the_messages_api(task):
    import litellm

    async def say(messages):
        options = {"api_base": model_url().removesuffix("/v1"), "api_key": "none", "max_tokens": 9}
        create = litellm.anthropic.messages.acreate
        reply = await create(model="anthropic/scripted", messages=messages, **options)
        return reply["content"][0]["text"]

    def complete(messages):
        return asyncio.run_coroutine_threadsafe(say(messages), loop).result()

    loop = asyncio.get_running_loop()
    return await asyncio.to_thread(converse, task, str.upper, complete)


def mini_swe_agent(task):
    from minisweagent.agents.default import DefaultAgent
    from minisweagent.environments.local import LocalEnvironment
    from minisweagent.models.litellm_model import LitellmModel

    model = LitellmModel(model_name="hosted_vllm/scripted", model_kwargs={"api_base": model_url()})
    templates = {"system_template": "Use the shell.", "instance_template": "{{task}}"}
    with tempfile.TemporaryDirectory() as folder:
        DefaultAgent(model, LocalEnvironment(cwd=folder), **templates).run(task["prompt"])
        return {"reward": float(Path(folder, "log").read_text() == task["answer"])}
