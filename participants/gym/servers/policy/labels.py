"""Decides which version of the weights each generated token is labelled with (U8)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from attrs import frozen

from quiesce.participants.gym.protocol.reply import whole_number
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION
from quiesce.participants.gym.servers.policy.formats.reply_format import Output


@frozen
class CallVersions:
    """The version of the weights when a model call began, and when it ended."""

    first: int
    last: int

    @property
    def certain(self) -> int:
        """The version of all its tokens, or UNKNOWN_VERSION if the weights changed meanwhile."""
        return self.first if self.first == self.last else UNKNOWN_VERSION

    def reported_as(self, header: str) -> CallVersions:
        """Apply the version in a reply's header, unless the weights changed during the call."""
        version = whole_number(header)
        changed = self.first != self.last and UNKNOWN_VERSION not in (self.first, self.last)
        return self if version is None or changed else CallVersions(version, version)


def version_columns(outputs: Sequence[Output], call: CallVersions) -> dict[str, Any]:
    """Return the columns of a capture row that hold versions."""
    spans = [span for output in outputs for span in _spans(output, call) if span[1]]
    merged = [
        (version, sum(length for _, length in same))
        for version, same in groupby(spans, key=lambda span: span[0])
    ]
    versions = {version for version, _ in merged} or {call.certain}
    bounds = (call.first if version == UNKNOWN_VERSION else version for version in versions)
    return {
        "policy_version": min(versions) if len(versions) == 1 else UNKNOWN_VERSION,
        "min_policy_version": min(bounds),
        "span_versions": [version for version, _ in merged],
        "span_lengths": [length for _, length in merged],
    }


def _spans(output: Output, call: CallVersions) -> Iterator[tuple[int, int]]:
    """Yield (version, length) for each span of a generation's tokens.

    Model servers call their weights "default" until a trainer numbers them, so a span whose name is
    not a number gets its version from `call`.
    """
    if not output.versions:
        yield call.certain, len(output.ids or ())
    for index, (name, length) in enumerate(output.versions):
        if (version := whole_number(name)) is not None:
            yield version, length
        elif len(output.versions) == 1:
            yield call.certain, length
        else:
            ends = {0: call.first, len(output.versions) - 1: call.last}
            is_ours = call.first != call.last  # otherwise the weights changed unnoticed
            yield (ends.get(index, UNKNOWN_VERSION) if is_ours else UNKNOWN_VERSION), length
