"""The parameters that decide from which distribution a model samples its tokens."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypedDict

from quiesce.util.json_values import finite, mapping, to_builtins


class Sampling(TypedDict, total=False):
    """Sampling parameters that replace those in an agent's requests. Each one is optional.

    Attributes:
        temperature: 0 is greedy.
        top_p: 1 keeps all tokens.
        top_k: 0 or -1 keeps all tokens.
        min_p: 0 keeps all tokens.
        repetition_penalty: 1 is no penalty.
        presence_penalty: 0 is no penalty.
        frequency_penalty: 0 is no penalty.
    """

    temperature: float
    top_p: float
    top_k: int
    min_p: float
    repetition_penalty: float
    presence_penalty: float
    frequency_penalty: float


Parameters = Mapping[str, float]  # a `Sampling` that has been checked
Renamed = Mapping[str, str | None]  # a server's own names for parameters, or None if it lacks one

ALL_TOKENS = -1  # as top_k. vLLM also takes 0, but SGLang does not.
# The values with which a model samples from its own distribution.
NEUTRAL: Parameters = {
    "temperature": 1,
    "top_p": 1,
    "top_k": ALL_TOKENS,
    "min_p": 0,
    "repetition_penalty": 1,
    "presence_penalty": 0,
    "frequency_penalty": 0,
}
_RANGES: Mapping[str, tuple[str, Callable[[float], bool]]] = {
    "temperature": ("a number of at least 0", lambda value: value >= 0),
    "top_p": ("a number above 0 and at most 1", lambda value: 0 < value <= 1),
    "top_k": ("a whole number of at least -1", lambda value: value >= -1 and value.is_integer()),
    "min_p": ("a number from 0 to 1", lambda value: 0 <= value <= 1),
    "repetition_penalty": ("a number above 0", lambda value: value > 0),
    "presence_penalty": ("a number from -2 to 2", lambda value: abs(value) <= 2),
    "frequency_penalty": ("a number from -2 to 2", lambda value: abs(value) <= 2),
}


def checked_sampling(given: object) -> dict[str, float]:
    """Return the argument `sampling` with one spelling for each value. Raises ValueError."""
    parameters = {} if given is None else to_builtins(given)
    if not isinstance(parameters, dict):
        raise ValueError(
            f'sampling must be a dict, such as {{"temperature": 1.0}}, not {given!r:.80}.'
        )
    checked = {}
    for name, value in parameters.items():
        if name not in _RANGES:
            raise ValueError(
                f"sampling cannot set {name!r:.80}. It takes {', '.join(_RANGES)}. Set other "
                "fields in the agent's requests."
            )
        expected, is_valid = _RANGES[name]
        if (number := finite(value)) is None or not is_valid(number):
            raise ValueError(f"In sampling, {name} must be {expected}, not {value!r:.80}.")
        checked[name] = (int(number) or ALL_TOKENS) if name == "top_k" else number
    return checked


def sampling_in(fields: Any, renamed: Renamed) -> dict[str, Any]:
    """Return the sampling parameters among a request's fields, which need not be numbers.

    SGLang takes a list with an object for each prompt. Values that differ then remain a list.
    """
    objects = list(map(mapping, fields if isinstance(fields, list) else [fields]))
    found = {}
    present = set().union(*objects)
    for name in [name for name in NEUTRAL if (renamed.get(name) or name) in present]:
        values = [one.get(renamed.get(name) or name) for one in objects]
        if name == "top_k":
            values = [ALL_TOKENS if value == 0 else value for value in values]
        if values.count(None) < len(values):
            found[name] = values[0] if values.count(values[0]) == len(values) else values
    return found
