"""Converts a conversation to ATIF, Harbor's Agent Trajectory Interchange Format."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from quiesce.models.apis.content import (
    ASSISTANT,
    Message,
    RecordedToolCall,
    message,
    value_of,
)
from quiesce.participants.data_plane.packed import unpack_row
from quiesce.participants.histories.conversation import Conversation, Turn
from quiesce.participants.histories.history import History, turns_of

SCHEMA_VERSION = "ATIF-v1.7"
_SOURCES = {"system": "system", "developer": "system", ASSISTANT: "agent"}


def token_metrics(history: History) -> dict[int, dict[str, Any]]:
    """Return ATIF's fields for the captured tokens of each turn that has any, by its number."""
    found = {}
    for number, entry in enumerate(turns_of(history.journal), 1):
        row = unpack_row(history.rows.get(entry.row or "", {}))
        if not row.get("token_ids") or "token_ids" in row["missing"].split():
            continue
        length = row["choice_lengths"][0]  # A step has only the first choice.
        has_logprobs = not any(position < length for position in row["nonfinite_at"])
        found[number] = _present(
            prompt_token_ids=row["prompt_token_ids"][: row["prompt_lengths"][0]] or None,
            completion_token_ids=row["token_ids"][:length],
            logprobs=row["logprobs"][:length] if has_logprobs and row["logprobs"] else None,
        )
    return found


def trajectory(
    conversation: Conversation,
    agent: str,
    reward: float | None,
    captured: Mapping[int, Mapping[str, Any]] = {},
) -> dict[str, Any]:
    """Return the ATIF document of a conversation, which must have at least one turn.

    `captured` is the result of `token_metrics`, if the document should have token ids.
    """
    steps = _Steps(conversation["began"])
    for turn in conversation["turns"]:
        steps.add_turn(turn, captured.get(turn["turn"], {}))
    document = _present(
        schema_version=SCHEMA_VERSION,
        session_id=conversation["rollout_id"],
        trajectory_id=f"{conversation['rollout_id']}@{conversation['run']}",
        agent={"name": agent, "version": "unknown"},
        steps=steps.steps,
        notes=" ".join(conversation["notes"]) or None,
        final_metrics=_present(
            total_prompt_tokens=conversation["tokens"]["prompt"],
            total_completion_tokens=conversation["tokens"]["generated"],
            total_steps=len(steps.steps),
        ),
        extra=_present(
            task=conversation["task"], end=conversation["end"], reward=reward,
            result=conversation["result"], error=conversation["error"],
            forks=conversation["forks"] or None,
        ),
    )  # fmt: skip
    # Harbor's JSON parser rejects lone surrogates, which this replaces.
    text = json.dumps(document, ensure_ascii=False, default=str)
    return dict(json.loads(text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")))


class _Steps:
    """Builds the steps. A tool's result becomes an observation of the step that called it."""

    def __init__(self, began: str | None) -> None:
        self.steps: list[dict[str, Any]] = []
        self._began = None if began is None else datetime.fromisoformat(began)
        self._replies: dict[int | None, dict[str, Any]] = {}  # by turn

    def add_turn(self, turn: Turn, captured: Mapping[str, Any]) -> None:
        # Models reuse the ids of tool calls, so results are matched within their own conversation.
        callers = [self._replies.get(turn["continues"], {})]
        messages = turn["messages"] or []
        for at, new in enumerate(messages):
            caller = next((step for step in reversed(callers) if _awaits(step, new)), None)
            if caller is callers[0] and turn["dropped"] and _is_older(new, messages[at:], caller):
                caller = None
            if caller is not None:
                results = caller.setdefault("observation", {"results": []})["results"]
                results.append(_present(source_call_id=new["answers"], content=new["text"]))
            elif new["role"] == ASSISTANT:
                callers.append(self._add(new, is_copied_context=True))
            else:
                self._add(new)
        reply, *others = turn["reply"] or [message(ASSISTANT)]
        tokens = turn["tokens"]
        metrics = _present(prompt_tokens=tokens["prompt"], completion_tokens=tokens["generated"])
        self._replies[turn["turn"]] = self._add(
            {**reply, "role": ASSISTANT},
            timestamp=self._timestamp(turn),
            metrics=None if turn["given"] else {**metrics, **captured},
            llm_call_count=None if turn["given"] else 1,
            is_copied_context=turn["given"] or turn["shared"] or None,
            extra=_present(
                turn=turn["turn"], continues=turn["continues"], dropped=turn["dropped"] or None,
                stop=turn["stop"], tools=turn["tools"], other_choices=others or None,
            ),
        )  # fmt: skip

    def _add(self, source: Message, **fields: Any) -> dict[str, Any]:
        number, kind = len(self.steps) + 1, _SOURCES.get(source["role"], "user")
        step = _present(step_id=number, source=kind, message=source["text"], **fields)
        if kind == "agent":
            calls = enumerate(source["tool_calls"], 1)
            step |= _present(
                reasoning_content=source["reasoning"] or None,
                tool_calls=[_tool_call(call, f"call_{number}_{at}") for at, call in calls] or None,
            )
        elif kind != source["role"]:
            step["extra"] = {"role": source["role"]}
        self.steps.append(step)
        return step

    def _timestamp(self, turn: Turn) -> str | None:
        if self._began is None or turn["at_s"] is None:
            return None
        return (self._began + timedelta(seconds=turn["at_s"])).isoformat()


def _awaits(step: dict[str, Any], result: Message) -> bool:
    """Return whether the message answers a tool call of this step that has no result yet."""
    ids = [call["tool_call_id"] for call in step.get("tool_calls", ())]
    answered = len(step.get("observation", {}).get("results", ()))
    return result["role"] == "tool" and answered < len(ids) and result["answers"] in (None, *ids)


def _is_older(result: Message, rest: list[Message], step: dict[str, Any]) -> bool:
    """Return whether this is an edited result of an earlier call, which had the same id.

    `rest` has the new messages from `result` on. The step's own results are the last among them.
    """
    calls = sum(result["answers"] in (None, call["tool_call_id"]) for call in step["tool_calls"])
    return (
        sum(new["role"] == "tool" and new["answers"] == result["answers"] for new in rest) > calls
    )


def _tool_call(call: RecordedToolCall, default_id: str) -> dict[str, Any]:
    arguments = value_of(call["arguments"] or "{}")
    is_object = isinstance(arguments, dict)
    return _present(
        tool_call_id=call["id"] or default_id,
        function_name=call["name"],
        arguments=arguments if is_object else {},
        extra=None if is_object else {"raw_arguments": call["arguments"]},
    )


def _present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}
