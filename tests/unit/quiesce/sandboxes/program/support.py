"""A sandbox that saves its memory."""

from __future__ import annotations

import json

from tests.program_world import DictSandbox


async def remembering(box):
    """A program whose memory is among its saved files, so it continues at its open call."""
    messages = json.loads(box.files.get("memory", '[{"role": "user", "content": "fix it"}]'))
    while True:
        box.files["memory"] = json.dumps(messages)
        if not (call := await box.ask(messages)):
            return box.sandbox.exit_code
        box.sandbox.ran.append(len(messages) // 2)
        await box.sandbox.hook("tool")
        messages.append({"role": "tool", "tool_call_id": call, "content": "ok"})


class MemorySandbox(DictSandbox):
    saves_processes, exit_code = True, 0

    def __init__(self):
        super().__init__(remembering)
