"""Stores the clock readings of one thread as a text that only grows at its end.

The text is a series of words. `@120` moves the current span 120 microseconds on. `2:450` is a
reading at the third place, 450 nanoseconds after the previous one or the start of the span. A place
is spelled out the first time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

# When its span began, in microseconds; its place in the code; its monotonic time, in nanoseconds.
Reading = tuple[int, str, int]


class ReadingsWriter:
    """Encodes readings. `text` has all that it was given."""

    __slots__ = ("_at_ns", "_places", "_span_us", "text")

    def __init__(self, readings: Iterable[Reading] = ()) -> None:
        self.text = ""
        self._places: dict[str, int] = {}
        self._span_us = 0
        self._at_ns = 0
        self.extend(readings)

    def extend(self, readings: Iterable[Reading]) -> None:
        words = []
        for span_us, place, at_ns in readings:
            if span_us != self._span_us:
                words.append(f"@{span_us - self._span_us} ")
                self._span_us = span_us
                self._at_ns = span_us * 1000
            words.append(f"{self._places.get(place, place)}:{at_ns - self._at_ns} ")
            self._places.setdefault(place, len(self._places))
            self._at_ns = at_ns
        self.text += "".join(words)


def readings_in(text: str) -> Iterator[Reading]:
    places: dict[str, str] = {}
    span_us = 0
    at_ns = 0
    for word in text.split():
        if word[0] == "@":
            span_us += int(word[1:])
            at_ns = span_us * 1000
            continue
        place, step_ns = word.split(":")
        if place not in places:
            places[str(len(places))] = place
        at_ns += int(step_ns)
        yield span_us, places.get(place, place), at_ns


def readings_before(text: str, end_us: int) -> str:
    """Return the text without the spans that begin at this time or later."""
    return ReadingsWriter(each for each in readings_in(text) if each[0] < end_us).text
