"""What the rows of a run say about the code and the sampling that they have measured."""

import json
import sys

import pytest

from quiesce.jobs.launching.user_code import sources_of
from quiesce.run.provenance import sampling_of

FILES = {
    "my_agent.py": "import json, httpx\nfrom my_kit import tools\ndef run():\n  import my_grader",
    "my_grader.py": "from my_space.deep import rules",
    "my_space/deep/rules.py": "",
    "my_kit/__init__.py": "",
    "my_kit/tools.py": "from . import shell\nfrom .broken import missing",
    "my_kit/shell.py": "raise SystemExit",
    "my_kit/broken.py": "def (",
    "check.sh": "",
}
UNUSED = ["my_kit/unused.py", "notes.py"]


def code_digest(*arguments):
    return sources_of(*arguments).digest()


@pytest.mark.parametrize("agent", ["my_agent:run", "./my_agent.py:run"])
def test_the_digest_covers_exactly_the_code_that_the_agent_can_import(tmp_path, monkeypatch, agent):
    monkeypatch.chdir(tmp_path)
    for name in [*FILES, *UNUSED]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(FILES.get(name, ""))
    changed_by = []
    for name in [*FILES, *UNUSED]:
        before = code_digest([agent], ["sh check.sh"])
        (tmp_path / name).write_text(FILES.get(name, "") + f"\n# {name}")
        if code_digest([agent], ["sh check.sh"]) != before:
            changed_by.append(name)
    assert changed_by == list(FILES)
    assert not [name for name in sys.modules if name.startswith("my_")]


def test_the_digest_tells_functions_and_commands_apart():
    digests = [code_digest(["m:a"]), code_digest(["m:b"]), code_digest([], ["agent 'open"])]
    assert len(set(digests)) == 3


def test_sampling_lists_a_parameter_that_varies():
    calls = [{"temperature": 1, "top_p": 0.5}, {"temperature": 1.0}]
    sampling = sampling_of([{"sampling": json.dumps(call)} for call in calls])
    assert json.loads(sampling) == {"temperature": 1, "top_p": [0.5, None]}
