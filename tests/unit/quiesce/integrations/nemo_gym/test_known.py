"""docs/parts/nemo-gym-servers.md states what a server needs, instead of a raw Python error."""

from __future__ import annotations

import json
import re

import pytest

from quiesce.integrations.nemo_gym.inventory import KNOWN
from tests.nemo_gym.survey_page import PAGE, RESULTS, page, reason

SITE = "/home/somebody/.venv/lib/python3.12/site-packages/"
ASKED = 'request 4, POST /verify {"input":[{"content":"You are | a physicist, and'
MISSING = """pydantic_core.ValidationError: 2 validation errors for GoogleSearchConfig
google_api_key
  Field required [type=missing, input_value={'name': 'google_search'}, input_type=dict]
    For further information visit https://errors.pydantic.dev/2.14/v/missing
"""


@pytest.mark.parametrize(
    ("raised", "told"),
    [
        ("ModuleNotFoundError: No module named 'comet.models'", "needs the package `comet`"),
        ("URLError: <urlopen error Name or service not known>", "needs the network"),
        (
            f"FileNotFoundError: [Errno 2] No such file or directory: '{SITE}servers/a/x.py'",
            "needs the file `servers/a/x.py`",
        ),
        (MISSING, "needs `google_api_key` in its configuration"),
        (
            f"{ASKED}, is answered otherwise when it starts over: ['reward'] is 1, not 0",
            "`POST /verify` is answered otherwise when it starts over: ['reward'] is 1, not 0",
        ),
        ("RuntimeError: uv is required. Install it with pip.", "uv is required"),
    ],
)
def test_a_reason_is_one_short_sentence(raised: str, told: str) -> None:
    assert reason(raised) == told


def test_the_page_contains_no_paths_of_the_machine_that_generated_it() -> None:
    assert not re.search(r"site-packages|/tmp/|/home/|/root/", PAGE.read_text())


def test_the_page_shows_the_recorded_results() -> None:
    assert PAGE.read_text() == page(json.loads(RESULTS.read_text()))


def test_the_known_servers_are_exactly_those_that_the_page_lists_as_restorable() -> None:
    """Each server is also saved in the same way in every release."""
    nothing, held, again = map(_listed, ("Stateless", "Dictionaries", "Replayed"))
    assert KNOWN.keys() == nothing | held | again
    assert {KNOWN[name] for name in nothing} == {()}
    assert {KNOWN[name] for name in held} == {"dictionaries"}
    assert {KNOWN[name] for name in again} == {"replay"}


def _listed(title: str) -> set[str]:
    section = PAGE.read_text().partition(f"## {title}\n")[2].partition("\n## ")[0]
    return set(re.findall(r"[a-z]\w+", section.rpartition("\n\n")[2]))
