"""Masks the keys in recorded text, because pages and exports are made to be sent to others."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path
from typing import Any

from quiesce.cli.context import root_above
from quiesce.jobs.reporting.key_digests import KeyDigests
from quiesce.jobs.workers.users_keys import DEFAULT_KEY, dotenv_values, users_value
from quiesce.participants.histories.conversation import Conversation, conversation
from quiesce.participants.histories.history import History
from quiesce.storage.journal.credentials import (
    is_credential,
    keys_in_environment,
    looks_like_key,
    url_forms,
)
from quiesce.util.secrets import MIN_KEY_CHARS, redacted_urls

MASK = "***"
# A name and its value, as in a header, a shell, source code, or JSON within JSON.
_ASSIGNMENT = re.compile(
    r"""(?<![\w-])(?P<name>[\w-]{3,80}+)\\*["']? ?[:=] *\\*["']?(?:Bearer |Basic )?"""
    r"(?=(?P<value>[\w.~+/=@!-]{1,4096}))"
)
_KNOWN_SHAPES = re.compile(
    r"\b(?:(?:sk-|hf_|gsk_|xai-|gh[pousr]_|github_pat_|AIza|Bearer )(?=[\w-]{0,80}\d)[\w.-]{20,}"
    r"|A[KS]IA[A-Z0-9]{16}\b)"
    r"|-----BEGIN [A-Z ]*PRIVATE KEY-----[\w\s+/=\\]*"
)


class Masker:
    """Masks a job's keys, those of this environment, and whatever is named or shaped like a key.

    Args:
        source: The job's folder, or a snapshot, an archive or one of its files in there.
    """

    def __init__(self, source: Path | str = ".") -> None:
        root = root_above(source)
        self._digests = KeyDigests(root)
        keys = [users_value(DEFAULT_KEY), *keys_in_environment()]
        keys += [value for name, value in dotenv_values().items() if _is_key(name, value)]
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            keys.append(users_value(json.loads((root / "run.json").read_bytes())["api_key_env"]))
        forms = {form for key in keys if len(key) >= MIN_KEY_CHARS for form in url_forms(key)}
        self._keys = sorted(forms, key=len, reverse=True)

    def conversation(self, history: History) -> Conversation:
        """Return a rollout's conversation without keys."""
        original = conversation(history)
        masked: Conversation = self.value(original)
        if masked != original:  # Masking has moved the parts of messages that repeat a result.
            for message in (new for turn in masked["turns"] for new in turn["messages"] or ()):
                message["repeats"] = None
        return masked

    def text(self, text: str) -> str:
        named = [
            found["value"]
            for found in _ASSIGNMENT.finditer(text)
            if _is_key(found["name"], found["value"])
        ]
        for key in dict.fromkeys([*self._keys, *self._digests.keys_in(text), *named]):
            text = text.replace(key, MASK)
        return redacted_urls(_KNOWN_SHAPES.sub(MASK, text))

    def value(self, value: Any, name: str = "") -> Any:
        """Return a masked copy of a JSON value, which is the member `name` of its parent."""
        if isinstance(value, str):
            return MASK if _is_key(name, value) else self.text(value)
        if isinstance(value, list):
            return [self.value(item, name) for item in value]
        if isinstance(value, dict):
            return {self.text(key): self.value(item, key) for key, item in value.items()}
        return value


def _is_key(name: str, value: str) -> bool:
    """Return whether a value is a key, unlike the code in `api_key=config.api_key`."""
    is_named = is_credential(name) or name.endswith("_KEY")
    return (
        is_named and looks_like_key(value) and not re.fullmatch(r"[A-Za-z]*[._][A-Za-z._]*", value)
    )
