"""Runs that only send requests and get replies, for tests of whose turn a call is."""

import json
from types import SimpleNamespace
from unittest import mock

from quiesce.replay.subtasks import Subtasks
from quiesce.servers.agent.conversations import Conversations


def chat(*messages):
    return {"choices": [{"index": n, "message": it} for n, it in enumerate(messages)]}


class Run:
    over = False
    is_marked = False

    def __init__(self, worker, task=None):
        self.task = task
        self.scheduler = mock.Mock(subtasks=Subtasks())
        self.journal = SimpleNamespace(task="{}", record=lambda: SimpleNamespace(entries=()))
        self.conversations = Conversations(self, worker)

    def note_shared_turn(self):
        self.is_marked = True

    def call(self, request, reply="{}", *, is_turn=True):
        sent = self.conversations.note_request(json.dumps(request).encode())
        body = reply if isinstance(reply, str) else json.dumps(reply)
        self.conversations.note_reply(sent, body.encode(), is_turn=is_turn)


def marks(runs):
    return [run.is_marked for run in runs]
