"""Parses an agent loop's model request once, and extracts all that its call needs."""

from __future__ import annotations

import json
from collections.abc import Container, Mapping, Sequence
from itertools import repeat
from typing import Any

from attrs import frozen

from quiesce.participants.gym.protocol.loose_json import mapping
from quiesce.participants.gym.servers.policy import model_inputs
from quiesce.participants.gym.servers.policy.formats import format_of
from quiesce.participants.gym.servers.policy.formats.fields import TEXTS, first_ids, text_length
from quiesce.participants.gym.servers.policy.formats.reply_format import ReplyFormat
from quiesce.participants.gym.servers.policy.prompt_ids import IN_REQUEST, PromptParser

# A message with one of these may be an image, or have text elsewhere than in its content.
_STRUCTURED = frozenset({"type", *TEXTS, *model_inputs.NESTED}) - {"content"}


@frozen
class LoopRequest:
    """What is retained of a request while the model generates. Its parsed JSON is far larger.

    Attributes:
        parser: Caches the prompts of the rollout's earlier calls.
        options: The request's fields, or None if it is not a JSON object. The prompt and the tools
            are reduced to True or False.
        prompt_ids: The token ids in the request, if any.
        image_columns: The columns of its capture row that describe images.
    """

    body: bytes
    format: ReplyFormat
    parser: PromptParser
    options: Mapping[str, Any] | None
    prompt_ids: Sequence[int] | None
    prompt_chars: int
    image_columns: Mapping[str, str]

    def body_with(self, fields: Mapping[str, Any]) -> bytes:
        """Return the body of a JSON object with these fields added or replaced."""
        body, are_new = self.body, self.options and self.options.keys().isdisjoint(fields)
        if are_new and body.startswith(b'{"') and body.endswith(b"}"):
            return b"".join([memoryview(body)[:-1], b", ", json.dumps(fields)[1:].encode()])
        return self.parser.dumps(self.parser.shorten(body, IN_REQUEST).parse() | fields).encode()


def read_request(
    path: str,
    body: bytes,
    parser: PromptParser,
    overrides: Mapping[str, str] = {},
    stored_images: Container[str] = (),
) -> LoopRequest:
    """Parse a request.

    Args:
        path: Decides its format, together with its fields.
        body: Its body.
        parser: The parser of its rollout.
        overrides: Fields to set in it.
        stored_images: The images that an earlier row of its rollout has.
    """
    data = parser.shorten(body, IN_REQUEST).parse()
    if overrides and isinstance(data, dict):
        data |= overrides
        body = parser.dumps(data).encode()
    fields, known = mapping(data), format_of(path, data)
    chars, images = _measured(fields, known.prompt)
    large = {name: bool(fields[name]) for name in (known.prompt, "tools") if name in fields}
    return LoopRequest(
        body,
        known,
        parser,
        options=data | large if isinstance(data, dict) else None,
        prompt_ids=first_ids(map(fields.get, IN_REQUEST.keys)),
        prompt_chars=chars,
        image_columns=_image_columns(images, stored_images),
    )


def _measured(fields: Mapping[str, Any], prompt_field: str) -> tuple[int, list[Any]]:
    """Return the length of the prompt's text, and the request's images."""
    prompt = fields.get(prompt_field)
    if (texts := _plain_texts(prompt)) is None:
        return text_length(prompt), model_inputs.images_in(fields, prompt_field)
    return sum(map(len, texts)), model_inputs.images_in(
        {**fields, prompt_field: None}, prompt_field
    )


def _plain_texts(messages: Any) -> list[str] | None:
    """Return the messages' contents if they hold nothing but text, without a loop in Python."""
    if not isinstance(messages, list) or set(map(type, messages)) != {dict}:
        return None
    if not _STRUCTURED.isdisjoint(set().union(*messages)):
        return None
    texts = list(filter(None, map(dict.get, messages, repeat("content"))))
    return texts if set(map(type, texts)) == {str} else None


def _image_columns(images: Sequence[Any], stored: Container[str]) -> dict[str, str]:
    """Return the image columns. Prompts repeat earlier images, so only new ones are stored."""
    ids = list(map(model_inputs.image_id, images))
    new = {name: image for name, image in zip(ids, images, strict=True) if name not in stored}
    return {"image_ids": " ".join(ids), "new_images": json.dumps(new)}
