"""The examples of docs/parts/pauses.md work."""

from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED
from tests.fresh import REPOSITORY


def test_the_examples_work(tmp_path):
    play(REPOSITORY / "docs" / "parts" / "pauses.md", tmp_path, environment=ACTIVATED)
