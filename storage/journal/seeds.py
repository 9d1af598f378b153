"""Creates the seeds of histories, and decodes the format that a stored seed has.

The stored form of the format is the seed's length, because forks and rebuilt sessions inherit only
the seed. No other module knows that.
"""

from __future__ import annotations

import enum
import hashlib
import os

SEED_BYTES = 34


class SeedFormat(enum.IntEnum):
    """How a history derives its random numbers and digests, from the oldest way to the newest."""

    SINGLE_STREAM = 1  # `random.seed` also seeds `os.urandom`, and reaches no other thread.
    SEPARATE_STREAMS = 2
    SLICED_DIGESTS = 3  # Long requests are hashed in slices.


def new_seed() -> str:
    """Return a random seed of the newest format."""
    return os.urandom(SEED_BYTES).hex()


def derived_seed(seed: str, index: int) -> str:
    """Return another seed of the same format for each index."""
    digest = hashlib.sha256(f"{seed} {index}".encode()).hexdigest()
    return digest + seed[len(digest) :]


def with_new_ids(seed: str) -> str:
    """Return the seed of a tool session that draws the same random numbers, but other ids."""
    return f"{without_ids(seed)}/{os.urandom(16).hex()}"


def without_ids(seed: str) -> str:
    """Return the part of a session's seed that its random numbers come from."""
    return seed.partition("/")[0]


def format_of(seed: str) -> SeedFormat:
    if len(seed) == 64:
        return SeedFormat.SINGLE_STREAM
    return SeedFormat.SLICED_DIGESTS if len(seed) > 66 else SeedFormat.SEPARATE_STREAMS
