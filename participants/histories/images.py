"""Puts back into token-capture rows the images that they leave to the journal."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from attrs import evolve

from quiesce.models.images import ImageIds, image_json, images_in
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.histories.history import History
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.util.json_values import json_of, mapping


def omitted_images(row: Row) -> list[str]:
    """Return the ids of the new images that a row names, but does not contain."""
    column = row.get("new_images")
    return json.loads(column) if isinstance(column, str) and column.startswith("[") else []


def filled_rows(rows: Mapping[str, Row], images: Mapping[str, Any]) -> dict[str, Row]:
    """Fill in images by their ids. A row is left as it is unless all of its images are there."""
    filled = dict(rows)
    for key, row in rows.items():
        if (ids := omitted_images(row)) and all(name in images for name in ids):
            column = image_json({name: images[name] for name in ids}).decode()
            filled[key] = {**row, "new_images": column}
    return filled


def with_images(history: History, reply: RunReply | None = None) -> History:
    """Fill in the history's rows from its journal, and from the reply that ended it.

    An image's id is its digest, so no other image can take its place.

    Raises:
        ValueError: The journal is damaged.
    """
    omitting = {key: row for key, row in history.rows.items() if omitted_images(row)}
    if not omitting:
        return history
    # Parse only the last request that shows each image. Often one request has them all.
    last_calls = {
        name: entry.number
        for entry in history.journal.entries
        if entry.row in omitting
        for name in omitting[entry.row]["image_ids"].split()
    }
    numbers = set(last_calls.values())
    found = dict(reply.images) if reply else {}
    image_ids = ImageIds()
    for entry, body in requests_of(history.journal):
        if body and entry.number in numbers:
            request = mapping(json_of(body.encode()))
            images = images_in(request, *request)
            found = dict(zip(image_ids.of(images), images, strict=True)) | found
    return evolve(history, rows=filled_rows(history.rows, found))
