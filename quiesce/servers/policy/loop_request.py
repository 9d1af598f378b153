"""Parses an agent loop's model request once, and extracts all that its call needs."""

from __future__ import annotations

import json
from array import array
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from itertools import repeat
from typing import Any

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import UNKNOWN, api_of
from quiesce.models.apis.api import ModelApi
from quiesce.models.apis.fields import TEXTS, first_ids, text_length
from quiesce.models.apis.native_sampling import native_sampling_of
from quiesce.models.images import NESTED, ImageIds, images_in
from quiesce.models.sampling import Renamed
from quiesce.models.trained_models import TrainedModels, model_of
from quiesce.participants.gym.client.plain_http import Pieces
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.prompt_ids import IN_REQUEST, PromptParser
from quiesce.util.json_values import mapping

_SOURCES = ("request", "reply")
CACHE_SALT = "cache_salt"

# A message with one of these may be an image, or have text elsewhere than in its content.
_STRUCTURED = frozenset({"type", *TEXTS, *NESTED}) - {"content"}

# -- what a forward pass needs besides token ids: `keep_fields` ------------------------------------


def checked_paths(paths: Iterable[str]) -> tuple[str, ...]:
    """Validate the dotted paths of the `keep_fields` option, and return them as a tuple.

    Raises ValueError unless each has a form such as `request.temperature` or `reply.usage`.
    """
    listed = (paths,) if isinstance(paths, str) else tuple(paths)
    for path in listed:
        source, *keys = str(path).split(".")
        if source not in _SOURCES or not keys or not all(keys):
            raise ValueError(
                f"keep_fields has {path!r:.80}. Each field must begin with 'request.' or 'reply.', "
                "as in 'request.temperature' or 'reply.choices.0.hidden_states'"
            )
    return listed


def named_fields(
    paths: Iterable[str], request: Any, reply: Any, events: Sequence[Any] | None
) -> dict[str, Any]:
    """Return the value at each dotted path, such as `request.temperature`, or None if absent.

    For a streamed reply, the value is a list with one item from each of the `events` that have it.
    """
    found = {}
    for path in paths:
        source, *keys = path.split(".")
        if source == "request" or events is None:
            found[path] = _value_at(request if source == "request" else reply, keys)
        else:
            values = (_value_at(event, keys) for event in events)
            found[path] = [value for value in values if value is not None]
    return found


def _value_at(value: Any, keys: Sequence[str]) -> Any:
    """Follow these keys and list indices into a JSON value. Return None if one is missing."""
    for key in keys:
        if isinstance(value, list | array) and key.isdecimal():
            value = value[int(key)] if int(key) < len(value) else None
        else:
            value = mapping(value).get(key)
    return value


# -- the request -----------------------------------------------------------------------------------


@frozen
class LoopRequest:
    """What is retained of a request while the model generates. Its parsed JSON is far larger.

    Attributes:
        parser: Caches the prompts of the rollout's earlier calls.
        options: The request's fields, or None if it is not a JSON object. The prompt and the tools
            are reduced to True or False.
        prompt_ids: The token ids in the request, if any.
        image_columns: The columns of its capture row that describe images.
        model: The model that the agent named, before any override.
        is_trained: Whether the job trains that model. If not, the request is sent unchanged.
        omitted_images: The new images that its row leaves to the journal, by id.
        sampling: The sampling parameters that it sets, whether or not their values are numbers.
        renamed: The names by which those were written and read.
    """

    body: bytes
    format: ModelApi
    parser: PromptParser
    options: Mapping[str, Any] | None
    prompt_ids: Sequence[int] | None
    prompt_chars: int
    image_columns: Mapping[str, str]
    model: str = ""
    is_trained: bool = True
    omitted_images: Mapping[str, Any] = {}
    sampling: Mapping[str, Any] = field(factory=dict)
    renamed: Renamed = field(factory=dict)

    def body_with(self, fields: Mapping[str, Any]) -> Pieces:
        """Return the pieces of the body, a JSON object, with these fields added or replaced."""
        body, are_new = self.body, self.options and self.options.keys().isdisjoint(fields)
        if are_new and body.startswith(b'{"') and body.endswith(b"}"):
            return [memoryview(body)[:-1], b", " + json.dumps(fields)[1:].encode()]
        return [self.parser.dumps(self.parser.parse_request(body) | fields).encode()]


def read_request(
    path: str,
    body: bytes,
    parser: PromptParser,
    overrides: Mapping[str, str] = {},
    stored_images: Container[str] = (),
    *,
    sampling: Mapping[str, float] = {},
    renamed_for: Callable[[ModelApi, str], Renamed] = lambda *_: {},
    trained: TrainedModels | None = None,
    image_ids: ImageIds | None = None,
    omits_images: bool = False,
) -> LoopRequest:
    """Parse an agent loop's request to the model, to forward it and record its prompt.

    Args:
        path: The URL's path, which together with the body's fields decides the API format. It is
            empty for a request that generates nothing.
        body: The request's body.
        parser: The rollout's parser, which reuses the token ids of earlier prompts.
        overrides: Fields to set in the request.
        stored_images: The ids of the images that an earlier row of the rollout has.
        sampling: Sampling parameters that replace the request's own.
        renamed_for: Returns the server's names for them, given the API and the model.
        trained: The models to which `overrides` and `sampling` apply. The default is all. A cache
            salt applies to the others too, because they may be names for the same weights.
        image_ids: Knows the images of the rollout's previous request.
        omits_images: Whether the row gets only the ids of its new images.

    Raises:
        Refused: `sampling` is to be set in an unknown API.
    """
    data = parser.parse_request(body)
    model = model_of(mapping(data))
    is_trained = trained is None or trained.includes(model)
    api = api_of(path, data)
    renamed = renamed_for(api, model)
    spelling = native_sampling_of(path) or api
    if spelling is UNKNOWN and path and sampling and is_trained:
        raise Refused(
            wire.NEEDS_REPAIR,
            f"Cannot set {', '.join(sampling)} in a call to {path}, because that API is unknown. "
            "Remove `sampling` or --sampling, and set them in the agent's requests.",
        )
    sampling_fields, parameters = spelling.with_sampling(mapping(data), sampling, renamed)
    replaced = renamed.keys() & sampling.keys() & mapping(data).keys()
    changes = {**overrides, **sampling_fields}
    if not is_trained:
        replaced = set()
        changes = {CACHE_SALT: overrides[CACHE_SALT]} if CACHE_SALT in overrides else {}
    if isinstance(data, dict) and (replaced or not changes.items() <= data.items()):
        data = {name: value for name, value in data.items() if name not in replaced} | changes
        body = parser.dumps(data).encode()
    fields = mapping(data)
    chars, images = _measured(fields, api.prompt)
    large = {name: bool(fields[name]) for name in (api.prompt, "tools") if name in fields}
    ids = (image_ids or ImageIds()).of(images)
    # Prompts repeat earlier images, so only new ones are stored.
    pairs = zip(ids, images, strict=True)
    new = {name: image for name, image in pairs if name not in stored_images}
    omitted = new if omits_images else {}
    return LoopRequest(
        body,
        api,
        parser,
        options=data | large if isinstance(data, dict) else None,
        prompt_ids=first_ids(map(fields.get, IN_REQUEST.keys)),
        prompt_chars=chars,
        image_columns={"image_ids": " ".join(ids), "new_images": json.dumps(list(omitted) or new)},
        omitted_images=omitted,
        model=model,
        is_trained=is_trained,
        sampling=parameters,
        renamed=renamed,
    )


def _measured(fields: Mapping[str, Any], prompt_field: str) -> tuple[int, list[Any]]:
    """Return the length of the prompt's text, and the request's images."""
    prompt = fields.get(prompt_field)
    if (texts := _plain_texts(prompt)) is None:
        return text_length(prompt), images_in(fields, prompt_field)
    return sum(map(len, texts)), images_in({**fields, prompt_field: None}, prompt_field)


def _plain_texts(messages: Any) -> list[str] | None:
    """Return the messages' contents if they hold nothing but text, without a loop in Python."""
    if not isinstance(messages, list) or set(map(type, messages)) != {dict}:
        return None
    if not _STRUCTURED.isdisjoint(set().union(*messages)):
        return None
    texts = list(filter(None, map(dict.get, messages, repeat("content"))))
    return texts if set(map(type, texts)) == {str} else None
