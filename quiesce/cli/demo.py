"""`quiesce demo`: run rollouts, kill them, restore them, and check the results."""

from __future__ import annotations

import argparse
import importlib.util
import shlex
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from attrs import fields

from quiesce.cli.command import print_lines
from quiesce.demo.options import Options
from quiesce.query.locations import INTERRUPTED, OK, REFUSED, USAGE, Failed
from quiesce.util.importing import install_command
from quiesce.util.logs import plain

# The modules that each extra provides.
MODULES = {
    "demo": ("starlette", "uvicorn", "gymnasium", "rich"),
    "tq": ("ray", "torch", "transfer_queue"),
    "llm": ("xllamacpp", "gguf", "huggingface_hub"),
}
# The option and value to use when a part is not installed, unless the user has set that option.
FALLBACKS = {"llm": ("policy", "scripted"), "tq": ("data_plane", "memory")}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce demo` to its parser."""
    add = parser.add_argument
    add("--policy", choices=["llm", "scripted"], help="default: llm, if installed")
    add("--llm", metavar="MODEL", help="a SmolLM2 model: its name on Hugging Face, or a folder")
    add(
        "--data-plane",
        choices=["transfer_queue", "memory"],
        help="default: transfer_queue, if installed",
    )
    add("--rollouts", type=int, help="number of rollouts, a multiple of 4")
    add("--turns", type=int, help="turns of each rollout")
    add("--crashes", type=int, help="how many times to kill all processes")
    add("--seed", type=int, help="the random seed")
    add("--concurrency", type=int, help="rollouts in flight")
    add("--interval-s", type=float, help="seconds between snapshots (default: automatic)")
    add("--delay-s", type=float, help="seconds that a scripted reply takes")
    add("--deadline-s", type=float, help="time limit of the demo, in seconds")
    add("--folder", type=Path, help="where to keep its files (default: a new temporary folder)")
    add("--plain", action="store_true", help="no progress bar and no colours")
    add("--verbose", action="store_true", help="print how each rollout continues and ends")
    add("--servers", metavar="AxT", help="numbers of agent and tool servers, such as 2x3")
    add("--restore-onto", metavar="AxT", help="numbers of servers after every other kill")


def _absent(*parts: str) -> list[str]:
    """Return the missing modules of these optional dependency groups (keys of MODULES)."""
    return [name for part in parts for name in MODULES[part] if not importlib.util.find_spec(name)]


def _missing(options: Options) -> list[str]:
    """Return the optional dependency groups that this demo needs and that are not installed."""
    needed = {
        "demo": True,
        "tq": options.data_plane == "transfer_queue",
        "llm": options.policy == "llm",
    }
    return [part for part in MODULES if needed[part] and _absent(part)]


def _install(parts: list[str]) -> str:
    """Return the shell command that installs these optional dependency groups."""
    return install_command(",".join(parts))


def _check(options: Options, folder: Path | None) -> None:
    """Raise `Failed` if the folder is unusable or something the demo needs is not installed."""
    if folder and folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        problem = "is not empty" if folder.is_dir() else "is not a folder"
        raise Failed(f"{folder} {problem}: name a new folder, or leave --folder out", USAGE)
    if missing := _missing(options):
        raise Failed(
            f"this demo needs {', '.join(_absent(*missing))}. Run: {_install(missing)}", USAGE
        )


def execute(args: argparse.Namespace) -> int:
    """Run the demo. Return 0 if the audit passes, and 1 if it fails or the demo cannot finish."""
    values = {field.name: getattr(args, field.name) for field in fields(Options)}
    chosen: dict[str, Any] = {name: value for name, value in values.items() if value is not None}
    if args.llm is not None:
        chosen.setdefault("policy", "llm")
    replaced = [part for part, (key, _) in FALLBACKS.items() if key not in chosen and _absent(part)]
    fallbacks: dict[str, Any] = dict(FALLBACKS[part] for part in replaced)
    try:
        options = Options(**chosen, **fallbacks)
    except ValueError as error:
        raise Failed(str(error), USAGE) from None
    folder = args.folder and args.folder.expanduser()
    _check(options, folder)
    if replaced:
        flags = " ".join(f"--{key.replace('_', '-')} {value}" for key, value in fallbacks.items())
        notice = f"Using what is installed: {flags}. For the full demo, run: {_install(replaced)}"
        print_lines([notice], stderr=True)
    return _show(options, folder)


def _prepare_llm(source: str) -> None:
    """Download and convert the model now, where the user sees progress and errors."""
    from quiesce.demo.llm import weights

    try:
        weights(source)
    except ValueError as error:
        advice = "Give --llm a folder with SmolLM2, or use --policy scripted."
        raise Failed(f"{error} {advice}", USAGE) from None


def _show(options: Options, chosen_folder: Path | None) -> int:
    """Run the demo, print its progress and audit, and return the exit code."""
    # Imported here to keep the other subcommands fast.
    from rich.console import Console
    from rich.progress import MofNCompleteColumn, Progress
    from rich.text import Text

    from quiesce.demo.processes import DemoFailed, raise_on_first_signal
    from quiesce.demo.supervisor import Demo
    from quiesce.demo.trainer import JOB_FOLDER

    if options.policy == "llm":
        _prepare_llm(options.llm)
    folder = chosen_folder or Path(tempfile.mkdtemp(prefix="quiesce-demo-"))
    raise_on_first_signal()
    console = Console(force_terminal=False if options.plain else None, highlight=False)
    columns = *Progress.get_default_columns()[:2], MofNCompleteColumn()
    bar = Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
    turns = bar.add_task("turns", total=options.rollouts * options.turns)

    def say(text: str, style: str = "") -> None:
        console.print(Text(plain(text, lines=True), style=style), soft_wrap=True)

    try:
        with bar:
            demo = Demo(options, folder.resolve(), say, lambda n: bar.update(turns, completed=n))
            problems = demo.run()
    except DemoFailed as failed:
        say("The demo failed.", "bold red")
        say(f"{failed}\nThe demo's files are in {folder}")
        return REFUSED
    except KeyboardInterrupt:
        say("\nInterrupted. All of the demo's processes have stopped.")
        return INTERRUPTED
    for problem in problems:
        say(problem, "bold red")
    program = ["quiesce"] if shutil.which("quiesce") else [sys.executable, "-m", "quiesce"]
    for what, command in (("snapshots", "list"), ("rollouts", "rollouts")):
        say(f"To see the {what}: {shlex.join([*program, command, str(folder / JOB_FOLDER)])}")
    if problems:
        return REFUSED
    say("Passed: the kills changed no sample.", "bold green")
    return OK
