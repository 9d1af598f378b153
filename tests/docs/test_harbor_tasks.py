"""docs/reference/harbor-tasks.md says what happens to each key of task.toml."""

import re
import typing

from quiesce.sandboxes.terminal.harbor_keys import KEYS, Treatment
from tests.fresh import REPOSITORY


def test_the_table_has_every_key_in_its_column():
    page = (REPOSITORY / "docs/reference/harbor-tasks.md").read_text()
    documented = {}
    for table, cells in re.findall(r"(?m)^\| (?:At the top|`\[(\S+)\]`) \|(.*)\|$", page):
        for treatment, cell in zip(typing.get_args(Treatment), cells.split("|"), strict=True):
            for name in re.findall(r"`(\w+)`", cell):
                documented[f"{table}.{name}".lstrip(".")] = treatment
    assert documented == {key: rule.treatment for key, rule in KEYS.items()}
