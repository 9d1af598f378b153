"""A fix is noticed in whatever file the workers had loaded, however they found it."""

import json
import shutil
import site
from functools import partial

import pytest

from quiesce.jobs.launching.loaded_code import FILE, CodeVersion
from quiesce.jobs.launching.user_code import WorkerCode, sources_of
from tests.jobs.model import wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python

GRADER = "FACTOR = 1\n"
LOADS = {
    "by_name": "importlib.import_module('by_' + 'name')",
    "cached": "importlib.import_module('cached')",
    "by_exec": "exec(open('by_exec.py').read())",
    "by_library": "pkgutil.resolve_name('by_library:FACTOR')",
    "by_path": "runpy.run_path('by_path.py')",
    "lib/on_path": "sys.path.append('lib'); import on_path",
    "../beside": "runpy.run_path('../beside.py')",
    "script": "subprocess.run([sys.executable, 'script.py'])",
    "of_script": "subprocess.run([sys.executable, 'script.py'])",
    "lib/in_folder": "subprocess.run(f'{sys.executable} in_folder.py;:', cwd='lib', shell=True)",
    "lib/after_cd": "os.system(f'cd lib && {sys.executable} after_cd.py')",
    "lib/module": "subprocess.run([sys.executable, '-m', 'module'], cwd='lib')",
    "lib/of_shell": "subprocess.run(['sh', 'lib/grade.sh', sys.executable])",
    "on_sys_path": "subprocess.run([sys.executable, '-m', 'on_sys_path'], cwd='lib')",
    "my folder/quoted": """os.system(f"{sys.executable} 'my folder/quoted.py'")""",
    "ml-packages/grader": "runpy.run_path('ml-packages/grader.py')",
    "allowed": "os.chmod('allowed.py', 0o755); runpy.run_path('allowed.py')",
    "opened": "exec(open('opened.py', 'r+').read())",
    "a/of_task": "subprocess.run(['sh', '../task.sh', sys.executable], cwd='a')",
    "b/of_task": "subprocess.run(['sh', '../task.sh', sys.executable], cwd='b')",
}
OTHERS = {
    "unused": "",
    "written": "open('written.py', 'w').close(); runpy.run_path('written.py')",
    "edited": "text = open('edited.py').read(); open('edited.py', 'w').write(text)",
    "appended": "text = open('appended.py').read(); open('appended.py', 'a').write(text)",
    "replaced": "runpy.run_path('replaced.py'); open('new', 'w'); os.replace('new', 'replaced.py')",
    "work/removed": "runpy.run_path('work/removed.py'); shutil.rmtree('work')",
    "../../temporary": "runpy.run_path('../../temporary.py')",
    ".cache/copy": "runpy.run_path('.cache/copy.py')",
}
WORKER = """
import importlib, os, pathlib, pkgutil, py_compile, runpy, shutil, subprocess, sys, time
from quiesce.jobs.launching.code_recorder import record_loaded_code
py_compile.compile("cached.py")
started_ns = time.time_ns()
time.sleep(0.05)  # The times of files come from a coarser clock.
record_loaded_code(pathlib.Path(sys.argv[1]), started_ns)
exec(sys.argv[2])
"""


def digest(root, agent="my_agent:run"):
    code = CodeVersion(sources_of([agent]), root)
    code.compare()
    return code.digest


def test_the_digest_covers_exactly_the_files_that_were_loaded(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    project = tmp_path / "checkout/project"
    files = {name: project / f"{name}.py" for name in [*LOADS, *OTHERS, "my_agent"]}
    for name, file in files.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("import of_script" if name == "script" else GRADER)
    (project / "lib/grade.sh").write_text('"$1" "$(dirname "$0")/of_shell.py"')
    (project / "task.sh").write_text('"$1" of_task.py')
    monkeypatch.chdir(project)
    first = digest(tmp_path)
    loads = "\n".join([*LOADS.values(), *OTHERS.values(), "import my_agent"])
    with python("-c", WORKER, str(tmp_path / FILE), loads, cwd=project) as process:
        code, _, err = finish(process)
    assert code == 0, err

    files["work/removed"].parent.mkdir()
    files["work/removed"].touch()
    changed_by = []
    for name, file in files.items():
        assert digest(tmp_path) == first
        source = file.read_text()
        file.write_text(f"{source}\n# fixed")
        if digest(tmp_path).startswith(f"{first}-"):
            changed_by.append(name)
        file.write_text(source)
    assert changed_by == list(LOADS)

    monkeypatch.chdir(tmp_path)
    assert digest(tmp_path, f"{files['my_agent']}:run") == first
    monkeypatch.chdir(shutil.copytree(project, tmp_path / "moved"))
    assert digest(tmp_path) == first
    (tmp_path / "moved/by_exec.py").write_text("")
    assert digest(tmp_path) != first


@pytest.mark.parametrize("file_name", ["grader.py", "<string>"])
def test_the_digest_covers_a_function_that_the_trainer_has_loaded(tmp_path, monkeypatch, file_name):
    monkeypatch.chdir(tmp_path)

    def digest_with(reward):
        (tmp_path / "grader.py").write_text(f"def score(): return {reward}")
        exec(compile((tmp_path / "grader.py").read_text(), file_name, "exec"), names := {})
        agent = partial(json.loads, score=names["score"])
        code = CodeVersion(WorkerCode(agent, {}).sources, tmp_path)
        code.compare()
        return code.digest

    assert digest_with(0) == digest_with(0) != digest_with(1)


def test_the_digest_covers_all_of_an_installed_agents_package(tmp_path, monkeypatch):
    package = tmp_path / "installed/my_package"
    package.mkdir(parents=True)
    for name in ("__init__.py", "grader.py"):
        (package / name).touch()
    monkeypatch.setattr(site, "getusersitepackages", lambda: str(package.parent))
    monkeypatch.syspath_prepend(package.parent)
    first = digest(tmp_path, "my_package:run")
    (package / "grader.py").write_text(GRADER)
    assert digest(tmp_path, "my_package:run") != first


def test_a_damaged_line_of_the_list_costs_no_other(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = digest(tmp_path)
    (tmp_path / FILE).write_bytes(b'["torn\n\xff\x00\n{}\n[1]\n["gone.py", "/gone.py", "0"]')
    assert digest(tmp_path) != first


AGENT = """
import os
import httpx, quiesce

def factor():
    exec(open("grader.py").read(), names := {})
    return names["FACTOR"]

async def ask(text):
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        body = {"messages": [{"content": text}]}
        await http.post(os.environ["MODEL"] + "/v1/chat/completions", json=body)

async def run(task):
    await ask("first")
    reward = quiesce.step(factor)() if task["name"] == "killed" else factor()
    await ask("last")
    return reward
"""
TRAINER = """
import json, os, sys, quiesce
name, options = json.loads(sys.argv[1])
with quiesce.BlockingJob("job", agent="agent:run", model=os.environ["MODEL"], **options) as job:
    [[one]] = job.play(1, [{"name": name}])
    print(one.reward)
"""


def write_grader(folder, factor):
    (folder / "agent.py").write_text(AGENT)
    (folder / "grader.py").write_text(f"FACTOR = {factor}")


@pytest.mark.parametrize("name", ["finished", "killed"])
def test_a_job_replaces_the_rewards_of_a_grader_that_it_had_loaded(tmp_path, model, name):
    def start(factor, **options):
        write_grader(tmp_path, factor)
        arguments = json.dumps([name, options])
        return python("-c", TRAINER, arguments, cwd=tmp_path, env={"MODEL": model.url})

    def train(factor, **options):
        with start(factor, **options) as process:
            code, out, err = finish(process)
        assert code == 0, err
        return json.loads(out)

    if name == "killed":  # Only the log has its step.
        model.holds = lambda prompt, turn: prompt == "last"
        with start(1) as process:
            wait_until(lambda: model.held)
            process.kill()
            finish(process)
        model.release()
    else:
        assert train(1) == train(1) == 1
    assert train(10) == 10


def test_the_list_reaches_another_machine_through_the_bucket(tmp_path, model, monkeypatch):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "finished"}])
    (tmp_path / "bucket").mkdir()

    def run(factor):
        """Return the reward, and whether the command names --rescore."""
        write_grader(tmp_path, factor)
        shutil.rmtree(folder.out, ignore_errors=True)
        bucket = "--bucket", (tmp_path / "bucket").as_uri()
        agent = "--agent", "agent:run"
        code, out, err = folder.run(*bucket, agent=agent, env={"MODEL": model.url})
        assert code == ("--rescore" in err), out + err
        return folder.results()[0]["reward"], "--rescore" in err

    assert run(1) == run(1) == (1, False)
    assert run(10) == (1, True)
    monkeypatch.chdir(tmp_path)  # A rescoring reads no snapshot.
    assert digest(folder.out, "agent:run").startswith(f"{folder.results()[0]['agent_digest']}-")
