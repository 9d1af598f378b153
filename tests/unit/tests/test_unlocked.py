"""`make test-unlocked` covers every extra and example."""

import re
import tomllib

from tests import unlocked
from tests.fresh import REPOSITORY


def test_it_installs_the_extras_that_are_declared_and_documented() -> None:
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    page = (REPOSITORY / "docs" / "reference" / "install.md").read_text()
    documented = re.findall(r"(?m)^\| `([\w-]+)` \|", page)
    assert set(unlocked.EXTRAS) == set(project["optional-dependencies"]) == set(documented)


def test_its_exceptions_name_extras_or_examples() -> None:
    exceptions = {*unlocked.WITH_TORCH, *unlocked.WITH_OLDEST_PYTHON}
    assert exceptions <= {*unlocked.EXTRAS, *unlocked.EXAMPLES}


def test_an_example_is_checked_by_its_imports_of_other_packages() -> None:
    modules = {statement.split()[1] for statement in unlocked.imports_of("examples/trl")}
    assert "trl" in modules
    assert "game" not in modules
