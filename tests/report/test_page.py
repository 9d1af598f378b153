"""Reports of real runs and jobs that were killed and continued, in Chromium."""

import json
from types import SimpleNamespace

import pytest
from starlette.responses import JSONResponse

from tests.jobs.model import Model, wait_until
from tests.jobs.support import finish, python, saved_turns
from tests.unit.quiesce.cli.support import KEY, unpacked, write_run

pytestmark = [pytest.mark.report, pytest.mark.timeout(900)]

HOSTILE = "\"'></script></svg></title><img src=x onerror=alert(1)><script>alert(2)</script><!--"
FIELD = "<img src=x onerror=alert(3)>"
RUN = '"><img src=x onerror=alert(4)>'
ENVIRONMENT = {"SEARCH_API_KEY": KEY}
REWARDS = [1, 0, "raise", None, 0.5, 0.25, 1, 0]
HELD = 4  # The tasks from this one on are unfinished at the kill, after two turns.


@pytest.fixture(scope="module")
def model(browser):
    def answer(_):
        """Give the first turn a hostile reply."""
        if len(running.requests[-1][2]["messages"]) > 1:
            return None
        message = {"role": "assistant", "content": HOSTILE}
        choice = {"index": 0, "message": message, "finish_reason": "stop", "token_ids": [1] * 5}
        choice["logprobs"] = {"content": [{"token": "a", "logprob": -1.0}] * 5}
        usage = {"prompt_tokens": 1, "completion_tokens": 5}
        return JSONResponse({"choices": [choice], "usage": usage, "prompt_token_ids": [1]})

    with Model().running() as running:
        running.refuse = answer
        yield running


def tasks_for(model):
    common = {"url": model.url, "text": HOSTILE}
    return [
        {"name": str(number), FIELD: HOSTILE * (number % 2), "reward": reward, **common}
        for number, reward in enumerate(REWARDS)
    ]


def report(folder, *arguments):
    """Write a report in the way of a user, and return the page and its figures."""
    page = folder / f"{len(list(folder.glob('*.html')))}.html"
    command = ("-m", "quiesce", "report", *arguments, "--out", page, "--json")
    with python(*command, cwd=folder, env=ENVIRONMENT) as process:
        code, out, err = finish(process)
    assert (code, err) == (0, "")
    return SimpleNamespace(page=page, **json.loads(out))


def kill_and_continue(model, folder, name, command):
    """Return the reports from before the kill, after it and at the end, and what was printed."""
    model.holds = lambda prompt, turn: int(prompt.split("/")[0]) >= HELD and turn == 2
    with python(*command, cwd=folder, env=ENVIRONMENT) as process:
        # The rollouts of the first tasks also have two turns for a moment.
        wait_until(lambda: process.poll() or len(model.held) == 8)
        wait_until(lambda: process.poll() or saved_turns(folder / name) == [2] * 8)
        assert process.poll() is None, finish(process)
        while (running := report(folder, name)).scores[0]["tasks"] < HELD:
            pass
        process.kill()
        _, printed, _ = finish(process)
    killed = report(folder, name)
    model.release()
    with python(*command, cwd=folder, env=ENVIRONMENT) as process:
        code, out, err = finish(process)
    assert code in (0, 3), err
    ended = report(folder, name, "--by", FIELD)
    return SimpleNamespace(
        path=folder / name, running=running, killed=killed, ended=ended, printed=printed + out
    )


@pytest.fixture(scope="module")
def run(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    (folder / "tasks.json").write_text(json.dumps(tasks_for(model)))
    options = ("--agent", "tests.report.agents:agent", "--model", model.url, "-n", 2, "--out", RUN)
    options += ("--pass-reward", 0.1)
    return kill_and_continue(model, folder, RUN, ("-m", "quiesce", "run", "tasks.json", *options))


@pytest.fixture(scope="module")
def job(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("job")
    tasks = tasks_for(model)
    (folder / "steps.json").write_text(json.dumps([tasks[:HELD], tasks[HELD:]]))
    return kill_and_continue(model, folder, "job", ("-m", "tests.report.agents", model.url))


@pytest.fixture(scope="module")
def both(run, job):
    return report(run.path.parent, run.path, job.path, "--by", FIELD)


@pytest.fixture(params=["run", "job"])
def played(request):
    return request.getfixturevalue(request.param)


def test_a_run_shows_the_figures_of_its_summary(browser, run):
    summary = json.loads((run.path / "summary.json").read_text())
    browser.open(run.ended.page)
    assert browser.texts(".figure") == [
        f"{summary['mean_reward']:.4g} ± {summary['standard_error']:.2g}",
        f"{summary['pass_at_k']['1']:.3f}",
    ]
    assert "2 failed, 2 returned no reward" in browser.texts(".card")[0]
    facts = browser.texts(".facts td")
    assert facts[:3] == [HOSTILE, "temperature 0.5", *summary["agent_digests"]]
    assert browser.texts(".notice") == []


def test_a_job_shows_each_step_as_its_trainer_saw_it(browser, job):
    browser.open(job.ended.page)
    means = [float(text.split()[0]) for text in browser.texts(".scores .mean")]
    # The page shows three decimals, and 0.4875 may round either way.
    assert means[:3] == pytest.approx([*map(float, job.printed.split()), 1], abs=0.00051)
    assert browser.texts(".curves circle") == ["Step 1: 0.275", "Step 2: 0.4875"]
    assert browser.texts(".facts td")[:2] == [HOSTILE, "temperature 0.5"]


def test_an_unfinished_folder_says_so(played):
    assert "still running" in played.running.notices[0]
    assert "killed" in played.killed.notices[0]
    assert played.killed.scores == played.running.scores


def test_a_restart_shows_its_kept_turns_and_repeated_calls(browser, played):
    browser.open(played.ended.page)
    [text] = browser.texts(".restarts td")
    assert text.startswith("0 finished and 8 unfinished rollouts: 16 turns kept, 8 calls repeated.")
    assert ("8 in step 2" in text) == (played.path.name == "job")
    browser.click("[data-filters=restarted]")
    assert browser.texts("#position") == ["1 to 8 of 8"]
    with browser.conversation():
        assert "2 turns kept, 1 call repeated" in browser.texts("#top")[0]


def test_an_unfinished_run_passes_by_its_own_threshold(browser, run):
    browser.open(run.killed.page)
    assert browser.texts(".figure")[1] == "0.375"  # The rewards are 1, 1.1, 0 and 0.1 of 8 samples.


def test_a_jobs_page_names_no_option_of_a_run(browser, job):
    browser.open(job.ended.page)
    [text] = browser.texts("main")
    assert "2 failed, 2 returned no reward" in text
    assert "--failed" not in text
    assert "not recorded" not in text


def test_a_run_pairs_with_a_job(browser, both):
    browser.open(both.page)
    assert browser.texts(".figure")[2] == "0 ± 0"
    assert (both.difference["pairs"], both.difference["unscored"]) == (8, 0)
    assert both.difference["unpaired"] == [0, 0]


def test_hostile_text_stays_text_and_no_key_is_in_the_page(browser, both):
    browser.open(both.page)
    assert browser.evaluate("document.title").startswith(RUN)
    assert {FIELD, HOSTILE} <= {*browser.texts(".scores th")}
    assert HOSTILE in browser.texts("#rollouts .value")
    assert browser.texts("img") == []
    with browser.conversation():
        assert {HOSTILE, "I saw ***"} <= {*browser.texts(".turn .text")}
        assert browser.texts("img, script") == []
    assert browser.alarms() == []
    assert KEY not in f"{both.page.read_text()}{unpacked(both.page)}"


def test_a_conversation_opens_with_its_style_and_links(browser, run):
    browser.open(run.ended.page, 400)
    browser.search("p5_g1")
    with browser.conversation():
        assert browser.evaluate("document.title") == "p5_g1"
        assert browser.evaluate("getComputedStyle(document.querySelector('header')).top") == "0px"
        browser.click("nav a:last-child")
        browser.wait_for("document.scrollingElement.scrollTop > 0")
    browser.click("#close")
    browser.wait_until_closed()
    assert browser.alarms() == []


def test_the_policy_blocks_markup_that_got_past_the_escaping(browser, run, tmp_path):
    page = tmp_path / "page.html"
    injected = "<main><script>document.title = 'ran'</script>"
    page.write_text(run.ended.page.read_text().replace("<main>", injected))
    browser.open(page)
    assert browser.evaluate("document.title").startswith(RUN)
    assert "inline script" in str(browser.alarms())


@pytest.mark.parametrize("width", [360, 768, 1280])
def test_the_page_fits_the_screen(browser, both, width):
    browser.open(both.page, width)
    page = "document.documentElement"
    assert browser.evaluate(f"{page}.scrollWidth - {page}.clientWidth") == 0


def test_100_000_rollouts_can_be_searched_and_sorted(browser, tmp_path):
    tasks = (({"question": f"number {n}!", "level": n % 7}, (n, 0)) for n in range(50_000))
    page = report(tmp_path, write_run(tmp_path / "run", tasks), "--by", "level").page
    assert page.stat().st_size < 5 * 10**6
    browser.open(page)
    assert browser.texts("#position") == ["1 to 25 of 100,000"]
    assert browser.evaluate("document.querySelectorAll('*').length") < 2000
    browser.click("#next")
    assert browser.texts("#rollouts td.id")[0] == "p12_g1"
    for _ in ("ascending", "descending"):
        browser.click("#rollouts th:nth-child(2) button")
    assert browser.texts("#rollouts td.id")[0] == "p49999_g0"
    browser.search("Number 31337!")
    assert browser.texts("#rollouts td.id") == ["p31337_g0", "p31337_g1"]
    assert browser.alarms() == []
