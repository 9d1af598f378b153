"""A report leads to the rollout that matters, in Chromium."""

import asyncio
import re

import pytest
from starlette.responses import JSONResponse

import quiesce
from tests.jobs.model import Model
from tests.jobs.run_folder import Folder
from tests.report import agents
from tests.unit.quiesce.cli.support import FAILED, archive, write_report, write_run

pytestmark = [pytest.mark.report, pytest.mark.timeout(300)]

PREAMBLE = "You are given a question about a database. " * 8
IS_OPEN = "document.getElementById('viewer').open"
ARABIC = "مرحبا بكم في Python اليوم"


def tasks(rewards):
    """Return tasks that begin alike for over 200 characters, and end with their id."""
    return [
        ({"prompt": f"{PREAMBLE}Count the {n}th table.", "level": n % 13, "id": f"q-{n}-x"}, some)
        for n, some in enumerate(rewards)
    ]


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    """A page about two runs of 1,500 tasks with room for four conversations of each."""
    folder = tmp_path_factory.mktemp("compared")
    for name in "ab":
        rewards = [(1, 1)] * 1500
        rewards[3] = rewards[16] = rewards[40] = (1, FAILED)
        rewards[1234] = (1, 1) if name == "a" else (1, 0)
        write_run(folder / name, tasks(rewards))
        for index in (*range(20), 1234):
            for sample, reward in enumerate(rewards[index]):
                result = {"reward": None if reward == FAILED else reward}
                archive(folder / name, f"p{index}_g{sample}", ARABIC, result=result)
    return write_report(folder, "a", "b", "--by", "level", "--conversations", 4)


def ids(browser):
    return [re.search(r"p\d+_g\d", text)[0] for text in browser.texts("#rollouts td.id")]


def counts(browser):
    labels = "[...document.querySelectorAll('#filters label:not([hidden])')]"
    return dict(
        browser.evaluate(f"{labels}.map(it => [it.control.name, it.lastChild.textContent])")
    )


def test_a_task_that_differs_opens_with_both_conversations(browser, compared):
    browser.open(compared)
    task, *numbers, _ = browser.texts(".differing td")
    assert ("1234th" in task, numbers) == (True, ["1", "0.5", "\N{MINUS SIGN}0.5"])
    assert browser.show_conversations(".differing button") == ["p1234_g0", "p1234_g1"]
    browser.click("#close")
    browser.wait_until_closed()
    browser.click("[data-filters=differs]")
    assert ids(browser) == ["p1234_g0", "p1234_g1"] * 2
    assert browser.alarms() == []


@pytest.mark.parametrize(
    ("search", "found"),
    [
        ("q-1400-x", ["p1400_g0", "p1400_g1"]),  # It has no conversation.
        ("timeout", ["p3_g1", "p16_g1", "p40_g1"]),
        ("q-40-x  database SLOW", ["p40_g1"]),
        ('"the 7th table"', ["p7_g0", "p7_g1"]),
        ('"7th the"', []),
    ],
)
def test_the_search_covers_whole_tasks_and_ends(browser, compared, search, found):
    browser.open(compared)
    browser.search(search)
    assert ids(browser) == found * 2


def test_tasks_that_begin_alike_show_where_they_differ(browser, compared):
    browser.open(compared, 1000)
    labels = browser.texts("#rollouts .task div:first-child")[::2]
    assert len({label[:60] for label in labels}) == len(labels)


def test_a_numeric_field_is_sorted_by_value(browser, compared):
    browser.open(compared)
    for _ in ("ascending", "descending"):
        browser.click("#rollouts th.value button")
    assert set(browser.texts("#rollouts td.value")) == {"12"}


def test_filters_combine_and_their_counts_follow_the_search(browser, compared):
    browser.open(compared)
    assert (counts(browser)["failed"], counts(browser)["only1"]) == ("6", "3,000")
    browser.search('"level: 3"')
    assert (counts(browser)["failed"], counts(browser)["only1"]) == ("4", "232")
    browser.click("[name=failed]")
    browser.click("[name=only1]")
    assert browser.texts("#rollouts td.id") == ["Bp3_g1", "Bp16_g1"]
    assert counts(browser)["only0"] == "0"


def test_escape_and_back_close_a_conversation_and_a_reload_keeps_the_search(browser, compared):
    browser.open(compared)
    browser.search("q-1234-x")
    browser.click("[name=only1]")
    browser.click("[name=conversation]")
    for close in (lambda: browser.press("Escape", 27), lambda: browser.evaluate("history.back()")):
        with browser.conversation():
            browser.click("nav a")
        browser.click_at(700, 500)
        assert browser.evaluate("document.activeElement.tagName") == "IFRAME"
        close()
        browser.wait_until_closed()
    browser.show_conversations()
    browser.reload()
    browser.wait_for(IS_OPEN)
    browser.press("Escape", 27)
    browser.wait_until_closed()
    assert browser.evaluate("document.getElementById('search').value") == "q-1234-x"
    assert ids(browser) == ["p1234_g1"]
    assert browser.alarms() == []


def test_an_edited_address_does_no_harm(browser, compared):
    browser.open(compared)
    browser.evaluate("location.hash = 'open=x,-1&sort=99&from=1e9&filters=none&search=q-5-x'")
    browser.wait_for("document.getElementById('search').value")
    assert (ids(browser), browser.alarms()) == (["p5_g0", "p5_g1"] * 2, [])


def test_arabic_reads_from_right_to_left(browser, compared):
    browser.open(compared)
    browser.click("[name=conversation]")
    with browser.conversation():
        direction = "getComputedStyle(document.querySelector('.output .text')).direction"
        assert browser.evaluate(direction) == "rtl"


def test_errors_are_grouped_by_place_even_after_a_retry(browser, tmp_path):
    with Model().running() as model:
        folder = Folder(tmp_path, model)
        folder.write([{"seed": seed, "url": model.url} for seed in range(14)])
        agent = ("--agent", "tests.report.agents:flaky")
        assert folder.run("--keep-going", agent=agent)[0] == 3
        before = write_report(tmp_path, "out")
        assert folder.run("--retry-failed", agent=agent, env={"REPAIRED": "yes"})[0] == 0
    for page in (before, write_report(tmp_path, "out")):
        browser.open(page)
        assert browser.texts(".errors td:first-child") == ["10", "2"]
        assert re.match(
            r"at report/agents\.py:\d+ in check_seed, with 9 other", browser.texts(".errors div")[0]
        )
        browser.click("[data-filters=error1]")
        assert ids(browser) == ["p0_g0", "p1_g0"]
        with browser.conversation():
            assert 'raise KeyError("rare")' in browser.texts("#top")[0]
    browser.open(page)
    assert (counts(browser)["failed"], counts(browser)["replaced"]) == ("12", "12")


def test_a_job_that_names_no_model_shows_the_one_that_replied(browser, tmp_path):
    async def train(url):
        async with quiesce.Job(tmp_path / "job", agent=agents.flaky, model=url) as job:
            async with job.new_weights():
                pass
            await job.play(1, [{"seed": 20, "url": url}])
            await job.evaluate([{"seed": 21, "url": url}])

    choice = {"index": 0, "message": {"role": "assistant", "content": "a"}, "token_ids": [1]}
    choice |= {"finish_reason": "stop", "logprobs": {"content": [{"token": "a", "logprob": -1.0}]}}
    reply = {"model": "served-7b", "choices": [choice], "prompt_token_ids": [1]}
    with Model().running() as model:
        model.refuse = lambda _: JSONResponse(reply)
        asyncio.run(train(model.url))
    browser.open(write_report(tmp_path, "job"))
    assert browser.texts(".facts td")[0] == "served-7b"
    browser.click("[name=evaluation]")
    assert browser.texts("#rollouts td.number")[:2] == ["after 1", "0"]
