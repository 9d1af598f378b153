"""Masks the keys in recorded text, because a report is made to be sent to others."""

from __future__ import annotations

import re
from typing import Any

from quiesce.fsm.ports.secrets import MIN_KEY_CHARS, redacted_urls
from quiesce.jobs.workers.variables import DEFAULT_KEY, dotenv_values, users_value
from quiesce.storage.journal.credentials import (
    is_credential,
    keys_in_environment,
    looks_like_key,
    url_forms,
)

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
    """Masks the keys of this environment, and whatever is named or shaped like a key.

    Args:
        variable: The variable that held the model's key, if it was not the default one.
    """

    def __init__(self, variable: str | None = None) -> None:
        keys = [users_value(variable or DEFAULT_KEY), *keys_in_environment()]
        keys += [value for name, value in dotenv_values().items() if _is_key(name, value)]
        forms = {form for key in keys if len(key) >= MIN_KEY_CHARS for form in url_forms(key)}
        self._keys = sorted(forms, key=len, reverse=True)

    def text(self, text: str) -> str:
        named = [
            found["value"]
            for found in _ASSIGNMENT.finditer(text)
            if _is_key(found["name"], found["value"])
        ]
        for key in dict.fromkeys([*self._keys, *named]):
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
