"""Release 2 of the MCP SDK, with a tool that asks its client a question."""

import importlib
import json

import pytest

from quiesce.gym import ResourceServer
from quiesce.testing import check_loop
from tests.environments.drill import EXAMPLES, drill

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(600)]

ADA, BO = ({"to": to, "text": "Come!"} for to in ("Ada", "Bo"))
REPLIES = [json.dumps(ADA), "yes", json.dumps(BO), "no", "done"]
TASK = {"wish": "Invite Ada."}


@pytest.fixture(autouse=True)
def mail(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES / "environments")
    monkeypatch.setenv("OUTBOX", str(tmp_path / "outbox.txt"))
    module = importlib.import_module("mail")
    monkeypatch.setattr(module, "OUTBOX", tmp_path / "outbox.txt")
    return module


def check(mail, mode, loop=None, **options):
    def server(root, token):
        return ResourceServer("mail", mail.make_app(), mode=mode, root=root, token=token)

    loop = loop or importlib.import_module("loops").write
    return check_loop(
        loop, TASK, model=REPLIES, servers=[mail.mail if mode == "export" else server], **options
    )


def test_a_killed_job_gives_the_same_result(tmp_path):
    """The kill comes while the model is answering the tool's second question."""
    (tmp_path / "mail_app.py").write_text("import mail\napp = mail.make_app()\n")
    job = {"agent": "loops:write", "tools": {"mail": "mail_app:app"}, "tasks": [TASK]}
    path = f"{tmp_path}:{EXAMPLES / 'environments'}"
    assert drill(tmp_path, REPLIES, kills=[3], path=path, **job) == [["Ada"]]


@pytest.mark.parametrize("mode", ["export", "replay"])
def test_an_open_question_survives_a_restore(mail, mode):
    assert len(check(mail, mode).cuts) == len(REPLIES)


def test_the_request_state_of_a_question_is_rejected_for_another_call(mail):
    from mcp import Client

    async def loop(task, http):
        async with Client("http://mail/mcp", elicitation_callback=print) as client:
            asked = await client.session.call_tool("send", ADA, allow_input_required=True)
            await client.session.call_tool("send", BO, request_state=asked.request_state)

    with pytest.raises(AssertionError, match="a tool server failed"):
        check(mail, "export", loop)


@pytest.mark.parametrize("mode", ["export", "replay"])
def test_a_client_of_the_older_protocol_keeps_its_session(mail, mode):
    from mcp import Client

    async def loop(task, http):
        async with Client("http://mail/mcp", mode="legacy") as client:
            await http.post("http://policy/v1/completions", json={"prompt": "Who?"})
            assert (await client.call_tool("recipients")).structured_content == {"result": []}

    assert len(check(mail, mode, loop).cuts) == 1


def test_a_subscription_is_refused_instead_of_hanging(mail):
    from mcp import Client, MCPError

    async def loop(task, http):
        async with Client("http://mail/mcp") as client:
            with pytest.raises(MCPError):
                async with client.listen(tools_list_changed=True):
                    pass
            await http.post("http://policy/v1/completions", json={"prompt": "Go on."})

    # The SDK numbers subscriptions with a global counter, so a replay sends another request.
    assert len(check(mail, "export", loop, may_start_over=True).cuts) == 1
