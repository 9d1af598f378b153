"""The tool of the evaluation. It has no state, and the right answer depends on every page."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterable

PAGE_CHARS = 1600


def read_page(name: str) -> str:
    return random.Random(name).randbytes(PAGE_CHARS // 2).hex()


def answer_from(pages: Iterable[str]) -> str:
    return hashlib.sha256("".join(pages).encode()).hexdigest()
