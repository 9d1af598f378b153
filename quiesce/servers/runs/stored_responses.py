"""Continues a conversation whose earlier responses the model server has lost (W98).

vLLM and SGLang store responses in memory, so a restart loses what `previous_response_id` names.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import httpx
from attrs import evolve

from quiesce.models.apis import replies, responses
from quiesce.participants.gym.protocol import blame, ends
from quiesce.replay.digests import BodyDigests
from quiesce.servers.runs.call_errors import Outcome
from quiesce.storage.journal.journal import Entry, Journal, Record
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import Reply

PREVIOUS = "previous_response_id"
_REFUSALS = (400, 404, 422)


def may_be_named_by(request: httpx.Request) -> bool:
    return request.url.path.endswith(responses.API.path) and PREVIOUS.encode() in request.content


def is_refusal(outcome: Outcome) -> bool:
    """Return whether a server refuses a request, for another reason than its length."""
    if not (isinstance(outcome, Reply) and outcome.status in _REFUSALS):
        return False
    return not blame.is_in(blame.TOO_LARGE, outcome.body.decode(errors="replace"))


def is_lost(outcome: Outcome, journal: Journal) -> bool:
    """Return whether a server has not found a response that it has given to this rollout."""
    if not (isinstance(outcome, Reply) and is_refusal(outcome)):
        return False
    error = outcome.body.decode(errors="replace")
    if "not found" not in error.lower():
        return False
    created = filter(None, map(_response_of, journal.record().entries))
    return any(response["id"] in error for response in created)


def as_outage(outcome: Outcome, cause: ends.Cause) -> Outcome:
    assert isinstance(outcome, Reply)
    return evolve(outcome, headers=(*outcome.headers, (ends.HEADER, cause)))


def with_whole_input(body: bytes, record: Record) -> bytes | None:
    """Return a request with the earlier inputs and outputs in place of the response that it names.

    Returns:
        None unless the journal has all of them unchanged, and each response was to be stored.
    """
    earlier = {_response_of(entry).get("id"): (entry, text) for entry, text in requests_of(record)}
    request = dict(mapping(json_of(body)))
    previous = request.pop(PREVIOUS, None)
    items = _input_of(request)
    if not isinstance(previous, str):
        return None
    while isinstance(previous, str):
        entry, text = earlier.pop(previous, (None, None))
        if entry is None or text is None:
            return None
        sent = text.encode(errors="replace")
        fields = mapping(json_of(sent))
        # The journal has a request without its credentials.
        digest = BodyDigests(record.beginning.seed).digest(sent, entry.digest)
        if digest != entry.digest or fields.get("store") is False:
            return None
        items = [*_input_of(fields), *(_response_of(entry).get("output") or ()), *items]
        previous = fields.get(PREVIOUS)
    return json.dumps(request | {"input": items}).encode()


def _input_of(request: Mapping[str, Any]) -> list[Any]:
    given = request.get("input") or []
    return given if isinstance(given, list) else [{"role": "user", "content": given}]


def _response_of(entry: Entry) -> Mapping[str, Any]:
    """Return the response that a call to the Responses API has created, or else an empty one."""
    path = entry.route.partition("?")[0]
    is_created = entry.method == "POST" and path.endswith(responses.API.path)
    if not (is_created and isinstance(entry.outcome, Reply) and entry.outcome.good):
        return {}
    response = mapping(replies.parsed(entry.outcome.body))
    return response if isinstance(response.get("id"), str) and response["id"] else {}
