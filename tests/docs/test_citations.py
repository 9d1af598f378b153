"""Every clause and page of `specs/` that is cited exists."""

import re

from tests.fresh import PACKAGES, REPOSITORY

NUMBER = r"[ABCEFGHLOPRSTUW][1-9][0-9]?(?:\.[0-9]+)?"
CITATIONS = rf"\s\({NUMBER}(?:(?:,| and| to)\s+{NUMBER})*\)"


def test_every_citation_has_a_target() -> None:
    specs = "".join(page.read_text(encoding="utf-8") for page in REPOSITORY.glob("specs/*.md"))
    stated = re.findall(rf"(?m)^(?:(?:- )?\*\*|## )({NUMBER})[* ]", specs)
    assert len(stated) == len(set(stated))
    dangling = []
    for folder in (*PACKAGES, "docs", "specs"):
        for path in (REPOSITORY / folder).rglob("*"):
            if path.suffix in (".py", ".md"):
                text = path.read_text(encoding="utf-8")
                cited = re.findall(NUMBER, "".join(re.findall(CITATIONS, text)))
                pages = re.findall(r"\bspecs/[\w/]+(?:\.md|\.json|\.py)?", text)
                dangling += [(path, clause) for clause in cited if clause not in stated]
                dangling += [(path, page) for page in pages if not (REPOSITORY / page).exists()]
    assert dangling == []
