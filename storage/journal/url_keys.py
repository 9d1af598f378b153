"""Keeps the keys that a loop sends in URLs out of its journal, its result and its error.

Such a key spreads, because servers quote URLs in redirects and links, and HTTP libraries quote them
in exceptions. A recorded outcome has a label in its place, which names the call that had the key.
A replay repeats that call first, so the loop gets the key back. The calls inside a step are not
recorded, so their keys come back from the environment.

A plain `?key=` or `?token=` may just as well be an id. Unless something else shows that it is a
secret, it is hidden only in errors and redirects, because changing data would change rewards.

A result and an error also lose the keys of the process's variables, wherever they quote them.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from quiesce.storage.journal.credentials import (
    LONG_KEY_CHARS,
    key_arguments,
    keys_in_environment,
    known_keys,
    looks_like_key,
    url_forms,
)
from quiesce.util.reply import Reply
from quiesce.util.scanning import match_starts
from quiesce.util.secrets import redacted_urls

MAX_KEYS = 16  # a loop that signs its URLs has a new one for every call
_QUERY_START = re.compile(r"\?[\w.-]")
_QUERY = re.compile(r"\?[\w.-]+=")
_JSON_STRING = re.compile(rb'(?:"(\w+)":\s*)?("(?:[^"\\\n]++|\\.)*+")')  # with its member's name
_URL_IN_EXCEPTION = re.compile(r"(?:for|with|,) url[:=]? ?\S+")  # httpx, requests and aiohttp


class _SentKey(NamedTuple):
    first_call: int
    label: str
    is_sure: bool


class UrlKeys:
    """The keys that one run has sent in URLs. They are never saved.

    Args:
        seed: Makes labels unpredictable, so that no other text is mistaken for one.
    """

    def __init__(self, seed: str) -> None:
        self._prefix = f"***key-{_digest(seed)}"
        self._by_label: dict[str, str] = {}
        self._hidden: dict[str, _SentKey] = {}  # by the text to replace
        self._sure: set[str] = set()
        self._unsure: set[str] = set()

    @property
    def were_sent(self) -> bool:
        """Whether any URL has had an argument that is named like a key."""
        return bool(self._by_label)

    def note(
        self, number: int, route: str, was_received: Callable[[str], bool], *, model: bool
    ) -> None:
        """Learn the keys in the route of call `number`.

        A value that came from the task, the model or a tool is the rollout's data, and not a key.
        """
        for index, (name, value, is_credential) in enumerate(key_arguments(route)):
            key = unquote(value)
            # Every value gets labels, because the saved run may have had a real key in its place.
            labelled = self._label((number, index), [value, *url_forms(key)])
            if not looks_like_key(value):
                continue
            is_sure = is_credential or (model and name == "key") or key in keys_in_environment()
            is_long = len(key) >= LONG_KEY_CHARS
            seen = self._sure if is_sure else self._unsure
            if key in seen or len(seen) >= MAX_KEYS or not (is_sure or is_long):
                continue
            seen.add(key)
            if not any(map(was_received, {key, value})):
                before = "" if is_long else "="  # a short key may occur in other text by chance
                for label, form in labelled.items():
                    sent = _SentKey(number, before + label, is_sure)
                    self._hidden.setdefault(before + form, sent)

    def _label(self, source: object, forms: list[str]) -> dict[str, str]:
        """Give each written form of one key a label, and return the forms by their labels."""
        start = self._prefix + _digest((self._prefix, source))
        labelled = {f"{start}{index}": form for index, form in enumerate(forms)}
        self._by_label |= labelled
        return labelled

    def _label_environment(self) -> dict[str, str]:
        """Return labels for the environment's keys. A changed value gets another label."""
        return {
            f"={form}": f"={label}"
            for key in keys_in_environment()
            for label, form in self._label(key, url_forms(key)).items()
        }

    def hide(self, text: str, *, number: int, is_success: bool, is_step: bool) -> str:
        """Replace the keys in the outcome of call `number` by their labels."""
        labels = {
            form: sent.label
            for form, sent in self._hidden.items()
            # A fork may keep this outcome and never make the later calls.
            if sent.first_call <= number and (sent.is_sure or not is_success)
        }
        text = _replaced(text, labels)
        if is_step and _may_have_query(text):
            return _replaced(text, self._label_environment())
        return text

    def reveal(self, text: str) -> str:
        """Undo `hide`. Raises KeyError if the environment no longer has a step's key."""
        if self._prefix not in text:
            return text
        self._label_environment()
        label = re.escape(self._prefix) + "[0-9a-f]{13}"
        return re.sub(label, lambda found: self._by_label[found[0]], text)

    def mask(self, text: str) -> str:
        """Mask the keys in a recorded request for good."""
        return self._mask(text, _environment_masks() if _may_have_query(text) else {})

    def _mask(self, text: str, environment: Mapping[str, str]) -> str:
        if self._hidden:
            text = _replaced(text, self._masks(only_sure=True))
            if " url" in text:
                masks = self._masks(only_sure=False)
                text = _URL_IN_EXCEPTION.sub(lambda found: _replaced(found[0], masks), text)
        if environment and _may_have_query(text):
            return _replaced(text, environment)
        return text

    def _masks(self, *, only_sure: bool) -> dict[str, str]:
        return {
            form: "=***" if form.startswith("=") else "***"
            for form, sent in self._hidden.items()
            if sent.is_sure or not only_sure
        }

    def mask_result(
        self, result: Any, was_received: Callable[[str], bool] = lambda _: False
    ) -> Any:
        """Return a JSON value with the keys in its strings masked.

        A value that came from the task, the model or a tool stays, as a trainer may grade it.
        """
        environment = _environment_masks()
        known = {key: _masks_of([key]) for key in known_keys(only_sure=True)}
        is_data = functools.cache(was_received)

        def masked(value: str) -> str:
            found = (key for key in known if any(form in value for form in known[key]))
            masks = _masks_of(key for key in found if not is_data(key))
            return self._mask(_replaced(value, masks), environment)

        return _map_strings(result, masked)

    def mask_error(self, error: str) -> str:
        """Mask everything that may be a key, because an error is only for people to read."""
        masks = _masks_of(known_keys(only_sure=False)) | _environment_masks()
        return redacted_urls(_replaced(error, masks | self._masks(only_sure=False)))


def masked_error(error: str) -> str:
    """Mask the keys in an error that belongs to no journal."""
    return UrlKeys("").mask_error(error)


def masked_result(result: Any) -> Any:
    """Mask the keys in a result that belongs to no journal."""
    return UrlKeys("").mask_result(result)


def spells_out(body: bytes, text: str) -> bool:
    """Return whether a body has this text, even in JSON's escapes or across a stream's events."""
    if text in body.decode(errors="surrogateescape"):
        return True
    pieces = defaultdict[bytes, list[str]](list)
    for name, string in _JSON_STRING.findall(body):
        with contextlib.suppress(ValueError):
            pieces[name].append(json.loads(string))
    return any(text in "".join(strings) for strings in pieces.values())


def _map_strings(value: Any, convert: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {
            _map_strings(name, convert): _map_strings(member, convert)
            for name, member in value.items()
        }
    if isinstance(value, list):
        return [_map_strings(item, convert) for item in value]
    return convert(value) if isinstance(value, str) else value


def _masks_of(keys: Iterable[str]) -> dict[str, str]:
    return {form: "***" for key in keys for form in (*url_forms(key), repr(key)[1:-1])}


def converted(reply: Reply, convert: Callable[[str], str]) -> Reply:
    """Apply `convert` to a reply's header values and to its body, which may be binary."""
    headers = tuple((name, convert(value)) for name, value in reply.headers)
    body = convert(reply.body.decode(errors="surrogateescape"))
    return Reply(reply.status, headers, body.encode(errors="surrogateescape"))


def _may_have_query(text: str) -> bool:
    return any(_QUERY.match(text, at) for at in match_starts(_QUERY_START, "?", text))


def _environment_masks() -> dict[str, str]:
    return {f"={form}": "=***" for key in keys_in_environment() for form in url_forms(key)}


def _digest(source: object) -> str:
    return hashlib.sha256(ascii(source).encode()).hexdigest()[:12]


def _replaced(text: str, replacements: Mapping[str, str]) -> str:
    """Make all replacements in one pass. Where several match, the longest wins."""
    present = sorted((old for old in replacements if old in text), key=len, reverse=True)
    if not present:
        return text
    return re.sub("|".join(map(re.escape, present)), lambda found: replacements[found[0]], text)
