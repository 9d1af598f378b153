"""Tells from its method and path what a request to a model server does."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from quiesce.models.apis import UNKNOWN, api_of

_QUERIES = (
    "(de)?tokenize|count_?tokens|input_tokens|token_counter|(en|de)code|(de)?render|template"
    "|(batch)?embed[a-z]*|rerank(ing)?|score|similarity|classify|pooling|moderations|parse"
)
# Matched in the last segment of a path. An unknown path is assumed to generate, because a row that
# is marked as lacking tokens is better than a lost turn.
_GENERATES_NOTHING = re.compile(
    rf"(?<![a-z])({_QUERIES}|health[a-z]*|ping|ready|metrics|version|info|props|show|models|files"
    r"|conversations|abort|cancel|cache|lora|weights|profile|session|sleep|wake)(?![a-z])"
)
_IS_QUERY = re.compile(rf"/({_QUERIES})/?$")
_MODEL_ROUTE = re.compile(
    r"(/(chat|v1|deployments/[^/]+)/completions|/(v1|deployments/[^/]+)/embeddings"
    r"|:(generateContent|streamGenerateContent|embedContent|batchEmbedContents)"
    r"|/anthropic/models/[^/]+:(rawPredict|streamRawPredict))/?$"
)


def is_model_path(path: str) -> bool:
    """Return whether only models have this route."""
    return bool(_MODEL_ROUTE.search(path))


def generates(scope: Mapping[str, Any]) -> bool:
    """Return whether the model may answer this request with generated tokens (W35)."""
    return scope["method"] == "POST" and _may_generate(scope["path"])


def suits_any_replica(scope: Mapping[str, Any]) -> bool:
    """Return whether the request is known not to change its server, as loading weights would."""
    path = scope["path"]
    return scope["method"] == "GET" or api_of(path) is not UNKNOWN or bool(_IS_QUERY.search(path))


@lru_cache(256)
def _may_generate(path: str) -> bool:
    """Return False if the path names a route that generates no tokens, such as /tokenize."""
    return not _GENERATES_NOTHING.search(re.split("[/:]", path.rstrip("/"))[-1].lower())
