"""Parsing of durations, numbers and names as users type them."""

import pytest

from quiesce.util.parsing import duration_s, nearest, number


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("500ms", 0.5),
        ("0.5h", 1800),
        (".5 H", 1800),
        ("30min", 1800),
        (" 7 Days\r\n", 604_800),
        ("1h30m", 5400),
        ("1 hour 30 minutes", 5400),
        ("00:10:00", 600),
        ("2-01:00:05", 176_405),
    ],
)
def test_an_unambiguous_duration_is_parsed(text, seconds):
    assert duration_s(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "8", "h", "1M", "1:30", "1,500s", "-5s", "1h30", "2 months", "9" * 400 + "s"]
)
def test_an_ambiguous_or_invalid_duration_gives_none(text):
    assert duration_s(text) is None


def test_only_finite_numbers_are_read():
    assert list(map(number, ["1e3", " 6\n", "nan", "inf", "1,5"])) == [1000, 6, None, None, None]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("interval", "snapshot_attempt_interval_s"), ("KEEP_LAST", "keep_latest"), ("x", None)],
)
def test_nearest_suggests_a_similar_name_or_none(typed, meant):
    assert nearest(typed, ["keep_latest", "snapshot_attempt_interval_s"]) == meant
