"""Runs a case in its own process, and shrinks failing cases."""

from __future__ import annotations

import gc
import logging
import os
import pickle
import random
import signal
import time
import traceback
from collections.abc import Callable, Iterator

from msgspec import structs

from quiesce.sandboxes.program import server as program_server
from tests.harness.processes import Process, ProcessLoop, answer_errors_without_threads, disk
from tests.simulation.agents import serving_in_memory
from tests.simulation.cases import Case, Event, Setup
from tests.simulation.cluster import Wire
from tests.simulation.job import SimulatedJob
from tests.simulation.jobs import known_faults
from tests.simulation.jobs import oracle as job_oracle
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.jobs.execution import Execution
from tests.simulation.jobs.machine import Machine
from tests.simulation.jobs.plain import RepeatingProvider
from tests.simulation.jobs.programs import Record
from tests.simulation.jobs.provider import Provider
from tests.simulation.local_job import LocalTrainer
from tests.simulation.story import Story

MAX_CPU_S = 240


def play(
    case: Case,
    *,
    is_verbose: bool = False,
    is_strict: bool = False,
    plant: Callable[[], None] | None = None,
) -> Story:
    """Run a case in a child process, so that the simulated processes end when it exits.

    Args:
        is_strict: Report known faults as failures too.
        plant: Called first in the child process, to plant a bug in the product.
    """
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        story = Story(case.seed)
        try:
            gc.disable()  # Collections would make the order of finalizers depend on the allocator.
            signal.signal(signal.SIGPROF, signal.default_int_handler)
            signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
            random.seed(case.seed)  # The product draws the jitter of its retries from this.
            if plant is not None:
                plant()
            _play_here(case, story, is_verbose=is_verbose)
        except BaseException as error:  # noqa: BLE001  It is part of the verdict.
            story.failures[f"the simulation raised {type(error).__name__}"] = traceback.format_exc()
        finally:
            with os.fdopen(writing, "wb") as pipe:
                pickle.dump(story, pipe)
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        story = pickle.load(pipe)
    os.waitpid(pid, 0)
    if isinstance(case.setup, JobSetup) and not is_strict:
        known_faults.set_aside(case, story)
    return story


def warm_up() -> None:
    """Import and generate code once, so that no child process has to."""
    # This comes first, so that the product's own patch of the clock wraps it.
    time.monotonic = _monotonic
    answer_errors_without_threads()
    events = Event(1, "save"), Event(2, "fork"), Event(6, "crash"), Event(7, "restart")
    logging.disable()
    for style in ("stream", "program"):
        _play_here(Case(Setup(style, prompts=1, turns=2), events), Story(0), is_verbose=False)
    for entry in ("play", "run"):
        _play_here(Case(JobSetup(entry, turns=1)), Story(0), is_verbose=False)
    logging.disable(logging.NOTSET)


def _monotonic(real=time.monotonic) -> float:
    """Return the virtual time while a simulation runs."""
    return _LOOPS[-1]._now_s if _LOOPS and _LOOPS[-1].is_running() else real()


def _play_here(case: Case, story: Story, *, is_verbose: bool) -> None:
    class ToStory(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            story.tell(f"  {record.name}: {record.getMessage()}")
            if record.exc_info and record.levelno >= logging.ERROR:
                story.fail("an error in the log", f"{record.getMessage()} {record.exc_info[1]!r}")

    async def main(root) -> None:
        if case.setup.style == "local":
            await LocalTrainer(root, case, story).play()
        else:
            await SimulatedJob(root, case, story, is_verbose=is_verbose).play()
        story.is_over = True

    logger = logging.getLogger("quiesce")
    logger.handlers, logger.propagate = [ToStory()], False
    logger.setLevel(logging.INFO)
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
    program_server.serving = serving_in_memory
    with disk() as folder:
        if isinstance(case.setup, JobSetup):
            _compare(folder, case, story, is_verbose=is_verbose)
        else:
            loop = _new_loop(case.seed)
            context = Process("simulation").context()
            loop.run_until_complete(loop.create_task(main(folder / "root"), context=context))


def _compare(folder, case: Case, story: Story, *, is_verbose: bool) -> None:
    """Play a case with quiesce, then without it on the same samples, and record the differences."""
    provider = Provider(story, case.setup)

    def execution(story: Story, provider: Provider) -> Execution:
        wire = Wire(story, is_verbose=is_verbose)
        return Execution(
            Machine(_new_loop(case.seed), folder, case, story, wire, provider=provider)
        )

    def reference(record: Record, setup: JobSetup = case.setup) -> Execution:
        untold = Story(case.seed)
        plain = execution(untold, RepeatingProvider(untold, setup, provider, record))
        plain.without_quiesce()
        return plain

    # The job's time limits follow from a run in which all samples are good.
    plain_s = reference(Record(), structs.replace(case.setup, flaw="")).took_s
    job = execution(story, provider)
    job.with_quiesce(plain_s)
    job_oracle.check(job, reference)
    story.counts[f"seeds of {case.setup.entry}"] += 1
    story.is_over = True


def _new_loop(seed: int) -> ProcessLoop:
    _LOOPS.append(ProcessLoop(seed))
    return _LOOPS[-1]


_LOOPS = []  # They are never closed, because the tasks of killed processes must not clean up.


def shrink(case: Case, kind: str, **options) -> Case:
    """Return a simpler case that still has a failure of this kind."""
    while True:
        smaller = (it for it in _simpler(case) if kind in play(it, **options).failures)
        if (found := next(smaller, None)) is None:
            return case
        case = found


def _simpler(case: Case) -> Iterator[Case]:
    events = case.events
    for index in reversed(range(len(events))):
        yield structs.replace(case, events=events[:index] + events[index + 1 :])
    for field in structs.fields(case.setup):
        if getattr(case.setup, field.name) != field.default:
            setup = structs.replace(case.setup, **{field.name: field.default})
            yield structs.replace(case, setup=setup)
    for habit in getattr(case.setup, "habits", ()):
        others = tuple(it for it in case.setup.habits if it != habit)
        yield structs.replace(case, setup=structs.replace(case.setup, habits=others))
