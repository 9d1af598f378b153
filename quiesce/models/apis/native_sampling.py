"""Sets sampling parameters in Gemini's and Ollama's own APIs, whose tokens are not captured."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from attrs import frozen

from quiesce.models.sampling import ALL_TOKENS, NEUTRAL, Parameters, Renamed, sampling_in
from quiesce.util.json_values import mapping


@frozen
class NativeSampling:
    """Where an API keeps its sampling parameters.

    Attributes:
        route: A regular expression for the end of its request paths.
        fields: The spellings of the request field that holds them, the usual one first.
        names: The spellings of each parameter that it has, the usual one first.
        can_keep_all_tokens: Whether `top_k` can be turned off.
    """

    route: str
    fields: tuple[str, ...]
    names: Mapping[str, tuple[str, ...]]
    can_keep_all_tokens: bool = True

    def with_sampling(
        self, request: Mapping[str, Any], sampling: Parameters, renamed: Renamed
    ) -> tuple[dict[str, Any], Parameters]:
        """Return the fields that set `sampling` in a request, and all parameters it then has."""
        field = _spelling_in(request, self.fields)
        own = mapping(request.get(field))
        names = {name: _spelling_in(own, self.names[name]) for name in self.names}
        known = {name: sampling[name] for name in sampling if renamed.get(name, names.get(name))}
        if known.get("top_k") == ALL_TOKENS and not self.can_keep_all_tokens:
            del known["top_k"]
        found = {name: value for name, value in sampling_in(own, names).items() if name in names}
        spelled = {names[name]: value for name, value in known.items()}
        return {field: {**own, **spelled}} if known else {}, found | known


def _spelling_in(fields: Mapping[str, Any], spellings: tuple[str, ...]) -> str:
    return next((name for name in spellings if name in fields), spellings[0])


_GEMINI = NativeSampling(
    ":(generateContent|streamGenerateContent)",
    ("generationConfig", "generation_config"),
    {
        "temperature": ("temperature",),
        "top_p": ("topP", "top_p"),
        "top_k": ("topK", "top_k"),
        "presence_penalty": ("presencePenalty", "presence_penalty"),
        "frequency_penalty": ("frequencyPenalty", "frequency_penalty"),
    },
    can_keep_all_tokens=False,
)
_OLLAMA = NativeSampling(
    "/api/(chat|generate)",
    ("options",),
    {name: (name,) for name in NEUTRAL} | {"repetition_penalty": ("repeat_penalty",)},
)


def native_sampling_of(path: str) -> NativeSampling | None:
    """Return where the API with this path keeps its sampling parameters, if it is one of these."""
    return next((api for api in (_GEMINI, _OLLAMA) if re.search(f"{api.route}/?$", path)), None)
