"""Follows docs/reference/programs.md as a new user would.

The page's install command is skipped, and the harnesses' environment is used instead.
"""

import re

from tests.docs.snippets import play, snippets
from tests.docs.walkthrough import ACTIVATED, with_free_ports
from tests.fresh import REPOSITORY
from tests.programs.harnesses import INSTALLED, NEEDS_HARNESSES

pytestmark = NEEDS_HARNESSES

MODEL = """
from quiesce.gym import serve
from quiesce.checks.loop_check.model import ScriptedModel
from test_agent import MODEL

serve(ScriptedModel(lambda asked, _: MODEL[len(asked["messages"]) // 2 - 1]), "127.0.0.1", 8100)
"""


def assembled_job():
    """Return Markdown for a one-rollout job, with a model that plays the page's script."""
    files = {block.file: block.text for block in snippets(REPOSITORY / "docs/parts/assemble.md")}
    files["trainer.py"] = re.sub(
        r"(?m)^TASK = .*\n.*", 'TASK = {"task": "Fix add."}\nSTEPS = GROUPS_PER_STEP = 1',
        files["trainer.py"],
    )  # fmt: skip
    files["job.sh"] = re.sub("python -m quiesce.demo.*", "python model.py &", files["job.sh"])
    files["model.py"], files["serve.py"] = MODEL, files["serve_program.py"]
    names = ("serve.py", "policy.py", "trainer.py", "job.sh", "model.py")
    blocks = "".join(f"`{name}`:\n```\n{files[name]}```\n" for name in names)
    return f"{blocks}```console\n$ bash job.sh\n...\nrewards [1.0]\n```\n"


def test_the_programs_guide_works_as_documented(tmp_path):
    text = (REPOSITORY / "docs/reference/programs.md").read_text() + assembled_job()
    installed = str(INSTALLED)
    text = text.replace("{sys.prefix}", installed).replace("sys.prefix", repr(installed))
    (page := tmp_path / "programs.md").write_text(with_free_ports(text, *range(8100, 8104)))
    play(page, tmp_path, environment=ACTIVATED, skip=lambda line: line.startswith("pip install"))
