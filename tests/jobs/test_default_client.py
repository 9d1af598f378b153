"""A plain `OpenAI()` works in a `Job`, and a client with its own settings keeps them."""

import json

from tests.fresh import REPOSITORY
from tests.jobs.model import reply_to
from tests.jobs.support import finish, python

# It reads its settings as the real package does, which this environment lacks.
OPENAI = """
import os, httpx

def OpenAI(api_key=None, **options):
    key = api_key or os.environ.get("OPENAI_API_KEY")
    assert key, "The api_key client option must be set"
    url = os.environ.get("OPENAI_BASE_URL") or "https://api.openai.com/v1"
    return httpx.Client(base_url=url, headers={"Authorization": f"Bearer {key}"}, **options)
"""
TRAINER = """
import json, os, sys
import httpx, quiesce

def agent(task):
    from openai import OpenAI

    echo = httpx.MockTransport(lambda request: httpx.Response(200, text=request.url.host))
    if "variables" in task:
        os.environ.update(task["variables"])
        return {"host": OpenAI(transport=echo).get("/host").text}
    reply = OpenAI().post("/chat/completions", json={"messages": [{"content": "hello"}]})
    return {
        "said": reply.json()["choices"][0]["message"]["content"],
        "judge": OpenAI("of-a-judge", transport=echo).get("/host").text,
        "key": os.environ.get("OPENAI_API_KEY"),
    }

with quiesce.BlockingJob("job", agent=agent, model=sys.argv[1]) as job:
    [[plain]] = job.play(1, [{}])
    print("with a key:", file=sys.stderr, flush=True)
    [[keyed]] = job.play(2, [{"variables": {"OPENAI_API_KEY": "of-a-judge"}}])
print(json.dumps([plain.turns, plain.result, keyed.result]))
"""


def test_only_a_client_without_settings_gets_the_model(tmp_path, model, monkeypatch):
    for name in ("OPENAI_API_KEY", "OPENAI_BASE_URL"):
        monkeypatch.delenv(name, raising=False)
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "openai.py").write_text(OPENAI)
    (tmp_path / "train.py").write_text(TRAINER)
    env = {"PYTHONPATH": f"{packages}:{REPOSITORY}"}
    with python("train.py", model.url, cwd=tmp_path, env=env) as process:
        code, out, log = finish(process)
    assert code == 0, log
    plain = {"said": reply_to(["hello"]), "judge": "api.openai.com", "key": None}
    assert json.loads(out) == [1, plain, {"host": "api.openai.com"}]
    assert ["api.openai.com" in part for part in log.split("with a key:")] == [False, True]
