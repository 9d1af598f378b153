"""The conversions of single records. Each takes plain data, and leaves its argument unchanged.

The names of columns are spelled out, because a conversion describes two releases and must not
follow later changes.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

Plain = Mapping[str, Any]

_UNKNOWN_MODEL = "(unknown)"  # An empty name would mean that the agent has named no model.
_MODEL_COLUMNS = {"model": _UNKNOWN_MODEL, "sampling": "{}", "logprobs_mode": ""}
_END_COLUMNS = {"end": "result", "error": "", "attempts": 1, "resampled": 0, "clock_lag_s": 0}
_RESULT_MARKS = ("ran_again", "repeated_effects", "regenerated", "went_back", "server_error")
# Releases up to 0.4.0 gave these to the journals and rows of samples that may be wrong.
DOUBT_MARKS = ("uncertain_turns", "uncertain_times", "uncertain_session")
_ROW_MARKS = ("restored", "recovered", "handed_off", "forked", *_RESULT_MARKS, *DOUBT_MARKS)
_RESULT_COLUMNS = {
    "end": "",
    "attempts": 1,
    "resampled": 0,
    "replies": 0,
    "truncated_replies": 0,
    "clock_lag_s": 0,
    "marks": "",
    **dict.fromkeys(_RESULT_MARKS, False),
    **dict.fromkeys(("model", "sampling", "agent_digest"), ""),
}
_ERRORS_WITHOUT_SAMPLE = (
    "UncapturedModelCall:",
    "the sandbox failed: ",
    "a tool server failed: ",
    "the model server failed: ",
)


def _with_defaults(record: Plain, defaults: Plain) -> Plain:
    """Return the record with those of the keys that it lacks, which follow its own."""
    missing = {name: value for name, value in defaults.items() if name not in record}
    return {**record, **missing} if missing else record


# -- snapshots and archives -----------------------------------------------------------------------


def journal_with_kind(journal: Plain) -> Plain:
    """Version 2 is version 3 without excerpts and a kind. Version 1 lacks the order of replies."""
    if journal.get("version") not in (2, 3) or (journal["version"] == 3 and "kind" in journal):
        return journal
    seed = journal["beginning"][0]
    return {"kind": "loop" if seed else "program", **journal, "version": 3}


def archived_rollout_with_prompts(rollout: Plain) -> Plain:
    """Version 1 stored the prompt ids of each token row as a patch of an earlier row's JSON."""
    if rollout.get("version") != 1:
        return rollout
    texts = {0: ""}
    rows = []
    for number, row in enumerate(rollout.get("rows", ()), start=1):
        columns = dict(row["columns"])
        if patch := row.get("prompt"):
            # After the base's number come new texts, and the starts and ends of its ranges.
            pieces = iter(patch)
            base = texts[next(pieces)]
            texts[number] = "".join(
                at if isinstance(at, str) else base[at : next(pieces, at)] for at in pieces
            )
            columns["prompt_token_ids"] = json.loads(texts[number])
        rows.append({"key": row["key"], "columns": columns})
    return {**rollout, "version": 2, "rows": rows}


def archived_rollout_in_version_3(rollout: Plain) -> Plain:
    """Version 2 is version 3 without compression."""
    return {**rollout, "version": 3} if rollout.get("version") == 2 else rollout


def ledger_entry_with_discards(entry: Plain) -> Plain:
    """A ledger counted only those discarded histories that count towards the limit."""
    counted = entry.get("start_overs")
    if type(counted) is int and counted > entry.get("discarded", 0):
        return {**entry, "discarded": counted}
    return entry


def sandbox_state_in_format_2(state: Plain) -> Plain:
    """Format 1 is format 2 without `origin` and `removed`."""
    return {**state, "version": 2} if state.get("version") == 1 else state


# -- rows -----------------------------------------------------------------------------------------


def _is_token_row(row: Plain) -> bool:
    """Return whether quiesce wrote this row. Those of other servers are never converted."""
    return "choice_lengths" in row and "policy_version" in row


def token_row_with_spans(call: Plain) -> Plain:
    """All tokens of a call had one version, and no images or further fields were captured."""
    if "span_versions" in call or _MODEL_COLUMNS.keys() <= call.keys() or not _is_token_row(call):
        return call
    version = call["policy_version"]
    tokens = sum(call["choice_lengths"])
    return {
        "finish_reason": "",
        "incarnation": 0,
        "min_policy_version": version,
        "span_versions": [version] * bool(tokens),
        "span_lengths": [tokens] * bool(tokens),
        "routed_experts": json.dumps([None] * len(call["choice_lengths"])),
        "image_ids": "",
        "new_images": "{}",
        "fields": "{}",
        **call,
    }


def token_row_with_model(call: Plain) -> Plain:
    """A restored rollout joins old and new rows, which must have the same columns."""
    return _with_defaults(call, _MODEL_COLUMNS) if _is_token_row(call) else call


def known_models(row: Plain) -> list[str]:
    """Return the model of each call of a training row, except those that 0.2.0 has captured."""
    return [name for name in json.loads(row.get("model", "[]")) if name != _UNKNOWN_MODEL]


def training_row_with_marks(row: Plain) -> Plain:
    """Add the newer `..._at` columns to a row that has the first of them."""
    if "restored_at" not in row:
        return row
    return _with_defaults(row, {f"{mark}_at": [] for mark in _ROW_MARKS})


def row_with_end_columns(row: Plain) -> Plain:
    """Add the columns that a job's `Rollout` reads. Other trainers get a row as it was stored."""
    return _with_defaults(row, _END_COLUMNS)


def row_marked_as_lost(row: Plain) -> Plain:
    """Some rollouts without a sample were stored as the agent's or the task's failure."""
    is_misfiled = (row.get("error") or "").startswith(_ERRORS_WITHOUT_SAMPLE)
    return {**row, "end": "lost"} if is_misfiled and row.get("end") != "lost" else row


# -- the files of a job and of a run --------------------------------------------------------------


def logged_step_with_marks(step: Plain) -> Plain:
    """A rollout's only mark was `repeated_effects`, which had its own key."""

    def marked(value: Any) -> Any:
        if isinstance(value, list):
            return list(map(marked, value))
        if not isinstance(value, dict):
            return value
        if value.get("repeated_effects"):
            return {**value, "marks": ["repeated_effects"]}
        return {key: marked(item) for key, item in value.items()}

    rollouts = {key: marked(step[key]) for key in ("groups", "dropped") if key in step}
    return step if rollouts.items() <= step.items() else {**step, **rollouts}


def result_with_all_columns(result: Plain) -> Plain:
    return _with_defaults(result, _RESULT_COLUMNS)


def result_lacks_columns(line: bytes) -> bool:
    """Return whether a line of `results.jsonl` may be from before its last columns were added."""
    return b'"crc32":' not in line


def end_of_result(status: str, error: str) -> str:
    """Return the end of a result of release 0.2.0, which told an outage only by its text."""
    if status == "ok":
        return "result"
    return "lost" if error.startswith("Given up: ") else "failed"


def controller_records_with_rescored(saved: Plain) -> Plain:
    """Turn the marks `old_code` into a change of the code, so that their rollouts are rescored."""
    if "old_code" not in saved:
        return saved
    others = {name: records for name, records in saved.items() if name != "old_code"}
    marks = list(saved["old_code"])
    digests = {mark.get(key) for mark in marks for key in ("scored_by", "tools_by")}
    rescored = [
        {key: mark[key] for key in ("rollout", "lineage", "recording")}
        | {"columns": mark["rescored"]}
        for mark in marks
        if mark.get("rescored")
    ]
    return others | {"code": [*saved.get("code", ()), *filter(None, digests)], "rescored": rescored}
