"""Keeps the keys that a loop sends in URLs out of its journal, its result and its error.

Such a key spreads, because servers quote URLs in redirects and links, and HTTP libraries quote them
in exceptions. A recorded outcome has a label in its place, which names the call or the variable
that had the key. A replay repeats that call first, so the loop always gets the original text.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import unquote

from quiesce.fsm.ports.secrets import redacted_urls, secret_variables
from quiesce.participants.rollouts.credentials import keys_in, looks_like_key, url_forms
from quiesce.participants.rollouts.reply import Reply

MAX_KEYS = 64  # a loop that signs its URLs has a new one for every call
MIN_UNSURE_CHARS = 16  # a shorter `?key=` is more likely the id of a record
_LABEL = re.compile(r"\*\*\*key-[0-9a-f]{16}")
_MAY_HAVE_QUERY = re.compile(r"\?[\w.-]+=")


class UrlKeys:
    """The keys that one run has sent in URLs. They are never saved.

    Args:
        seed: Makes labels unpredictable, so that a model cannot get a key by writing its label.
    """

    def __init__(self, seed: str) -> None:
        self._seed = seed
        self._by_label: dict[str, str] = {}
        self._labels: dict[str, str] = {}  # by key, for the keys to hide
        self._sure: set[str] = set()
        self._seen: set[str] = set()

    @property
    def were_sent(self) -> bool:
        """Whether any URL has had something like a key."""
        return bool(self._by_label)

    def note(self, number: int, route: str, was_received: Callable[[str], bool]) -> None:
        """Learn the keys in the route of call `number`.

        A value that came from the task, the model or a tool is the rollout's data, and not a key.
        """
        for index, (name, value, is_sure) in enumerate(keys_in(route)):
            key = unquote(value)
            labelled = _labelled((self._seed, number, index, name), [value, *url_forms(key)])
            self._by_label |= labelled
            is_likely = len(key) >= MIN_UNSURE_CHARS and len(self._labels) < MAX_KEYS
            if key in self._seen or not (is_sure or is_likely):
                continue
            self._seen.add(key)
            if not (was_received(key) or (value != key and was_received(value))):
                for label, form in labelled.items():
                    self._labels.setdefault(form, label)
                if is_sure:
                    self._sure.update(labelled.values())

    def _variables_by_label(self) -> dict[str, str]:
        """Return the environment's keys, which steps send in calls that are not recorded."""
        found: dict[str, str] = {}
        for name, key in secret_variables().items():
            if looks_like_key(key):
                found |= _labelled((self._seed, name), url_forms(key))
        return found

    def hide(self, text: str) -> str:
        """Replace each key by its label."""
        if _MAY_HAVE_QUERY.search(text):
            for label, key in self._variables_by_label().items():
                if key not in self._labels:
                    text = text.replace(f"={key}", f"={label}")
        return _replaced(text, self._labels)

    def reveal(self, text: str) -> str:
        """Undo `hide`. If a key has been rotated since, the text gets the new one."""
        if not _LABEL.search(text):
            return text
        keys = self._variables_by_label() | self._by_label
        return _LABEL.sub(lambda found: keys.get(found[0], found[0]), text)

    def mask(self, text: str) -> str:
        """Mask the keys for good. One that may be a tool's input is masked only inside a URL."""
        for key in sorted(self._labels, key=len, reverse=True):
            if key in self._sure:
                text = text.replace(key, "***")
            elif key in text:
                text = re.sub(rf"([?&;][\w.-]+=){re.escape(key)}", r"\1***", text)
        if _MAY_HAVE_QUERY.search(text):
            for key in self._variables_by_label().values():
                text = text.replace(f"={key}", "=***")
        return text

    def mask_result(self, result: Any) -> Any:
        """Return a JSON value with the keys in its strings masked."""
        if isinstance(result, dict):
            return {self.mask(name): self.mask_result(value) for name, value in result.items()}
        if isinstance(result, list):
            return list(map(self.mask_result, result))
        return self.mask(result) if isinstance(result, str) else result

    def mask_error(self, error: str) -> str:
        """Mask everything that may be a key, because an error is only for people to read."""
        return redacted_urls(_LABEL.sub("***", self.hide(error)))


def converted(reply: Reply, convert: Callable[[str], str]) -> Reply:
    """Apply `convert` to a reply's header values and to its body, which may be binary."""
    headers = tuple((name, convert(value)) for name, value in reply.headers)
    body = convert(reply.body.decode(errors="surrogateescape"))
    return Reply(reply.status, headers, body.encode(errors="surrogateescape"))


def without_quoted_keys(reply: Reply, query: bytes) -> Reply:
    """Return a reply with labels in place of the keys of its own request's query."""
    labels = {key: label for label, key in _query_keys(query).items()}
    return converted(reply, lambda text: _replaced(text, labels)) if labels else reply


def with_quoted_keys(reply: Reply, query: bytes) -> Reply:
    """Undo `without_quoted_keys` for a repeat of the same request."""
    keys = _query_keys(query)
    return converted(reply, lambda text: _replaced(text, keys)) if keys else reply


def _query_keys(query: bytes) -> dict[str, str]:
    found: dict[str, str] = {}
    for _, value, _ in keys_in(query.decode("latin-1")):
        found |= _labelled(value, [value, *url_forms(unquote(value))])
    return found


def _labelled(source: object, forms: list[str]) -> dict[str, str]:
    """Return the written forms of one key by their labels, which depend only on `source`."""
    digest = hashlib.sha256(ascii(source).encode()).hexdigest()[:15]
    return {f"***key-{digest}{index}": form for index, form in enumerate(forms)}


def _replaced(text: str, replacements: Mapping[str, str]) -> str:
    """Make all replacements in one pass. Where several match, the longest wins."""
    present = sorted((old for old in replacements if old in text), key=len, reverse=True)
    if not present:
        return text
    return re.sub("|".join(map(re.escape, present)), lambda found: replacements[found[0]], text)
