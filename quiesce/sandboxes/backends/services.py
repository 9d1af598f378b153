"""Starts the processes that a task's containers begin with, such as an ENTRYPOINT.

The tool stays each container's first process, and starts the service's process as its child.
"""

from __future__ import annotations

import asyncio
import contextlib
import graphlib
import posixpath
import re
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any, Literal

from attrs import field, frozen

from quiesce.sandboxes.backends.failures import NoResponse, UnusableImage
from quiesce.sandboxes.backends.port import Exit, SandboxDied, SandboxError, Send, call_tool
from quiesce.sandboxes.backends.processes import INITS, Process, list_processes
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")

MAIN = "main"  # the service in which the agent works
STAGING = "/.quiesce-files"  # where the host's files appear, to be copied to their places
POLL_S = 0.1
QUIET_S = 2.0  # Processes that do nothing for this long have finished starting.
SETTLE_S = 20.0  # the longest wait for that
LISTEN_S = 60.0  # the longest wait for a service without a health check to listen
START_TIMEOUT_S = 1200.0
RESTART_PAUSE_S = 1.0
SHOWN_CHARS = 800
_WAIT_FOREVER = r"(\S*/)?(sleep (inf(inity)?|\d{5,})|tail -[fF] /dev/null)"
_KEEPALIVE = re.compile(rf"((\S*/)?(ba)?sh -c )?{_WAIT_FOREVER}")
_WRAPPERS = (*INITS, "bash", "dash", "sh")

Condition = Literal["service_started", "service_healthy", "service_completed_successfully"]
ProcessKeys = set[tuple[int, int]]


@frozen
class Mount:
    """Something that appears at `target` in a container.

    Attributes:
        kind: A `bind` shows the host's path `source`, and a `copy` is a private copy of that path.
            A `volume`, named `source`, is shared between containers. A `folder` is only created.
        options: "ro" or "rw", or the options of a `tmpfs`.
    """

    kind: Literal["bind", "copy", "volume", "tmpfs", "folder"]
    target: str
    source: str = ""
    options: str = "rw"


@frozen(kw_only=True)
class HealthCheck:
    """The settings of a health check. Those that are None come from the image, or from Docker."""

    test: Sequence[str] | None = None
    interval_s: float | None = None
    timeout_s: float | None = None
    start_period_s: float | None = None
    start_interval_s: float | None = None
    retries: int | None = None


@frozen(kw_only=True)
class Service:
    """What a container needs besides its image and its limits.

    Attributes:
        entrypoint: Replaces the image's, unless it is None. The same holds for `command`.
        waits_for_input: The process would wait on an open stdin, so it is no error if it exits.
        max_restarts: How often to start the process again after it has failed.
        restarts_always: Whether to do that after a success too.
        task_health: The health check of task.toml, which runs once all services are healthy.
        after: The services to wait for first.
        ports: The TCP ports that it is said to listen on.
        names: The host names that lead to it.
        hosts: Further lines of /etc/hosts.
        privileges: Flags of the engine that the user has allowed, such as `--privileged`.
    """

    name: str = MAIN
    entrypoint: Sequence[str] | None = None
    command: Sequence[str] | None = None
    env: Mapping[str, str] = field(factory=dict, repr=False)
    user: str = ""
    workdir: str = ""
    waits_for_input: bool = False
    max_restarts: float = 0
    restarts_always: bool = False
    health: HealthCheck = HealthCheck()
    task_health: HealthCheck = HealthCheck()
    after: Mapping[str, Condition] = field(factory=dict)
    ports: frozenset[int] = frozenset()
    hostname: str = ""
    names: Sequence[str] = ()
    hosts: Sequence[str] = ()
    nameservers: Sequence[str] = ()
    mounts: Sequence[Mount] = ()
    privileges: Sequence[str] = ()

    def host_mounts(self) -> list[Mount]:
        """Return the mounts that the engine makes. The source of a copy is shown read-only."""
        mounts = [
            Mount("bind", f"{STAGING}/{number}", mount.source, "ro")
            if mount.kind == "copy"
            else mount
            for number, mount in enumerate(self.mounts)
            if mount.kind != "folder"
        ]
        return sorted(mounts, key=lambda mount: mount.target)

    @property
    def host_paths(self) -> list[str]:
        """The places at which it can write to the host."""
        return [m.target for m in self.mounts if m.kind == "bind" and m.options == "rw"]


@frozen(kw_only=True)
class Container:
    """A started container whose service has no process yet.

    Attributes:
        command: What to run, or nothing.
        env: The variables to add to the image's.
        health: The image's health check.
    """

    service: Service
    send: Send
    command: Sequence[str]
    cwd: str
    user: str
    env: Mapping[str, str] = field(repr=False)
    health: HealthCheck


def command_of(service: Service, image: Service) -> list[str]:
    """Return what Docker would run, or nothing if that would only keep the container alive."""
    if service.entrypoint is None:
        words = [*(image.entrypoint or ())]
        words += (image.command or ()) if service.command is None else service.command
    else:
        words = [*service.entrypoint, *(service.command or ())]
    words = words[1:] if words[:1] == [""] else words  # `ENTRYPOINT [""]` means none.
    return [] if _KEEPALIVE.fullmatch(" ".join(words)) else words


def has_work(containers: Sequence[Container]) -> bool:
    """Return whether `start_services` has a process to start, or a health check to wait for."""
    return any(
        each.command or each.service.health.test or each.service.task_health.test
        for each in containers
    )


async def lay_out(container: Container, services: Sequence[Service]) -> None:
    """Give a container its files, and the names of all `services`, which share its network."""
    own = container.service
    hosts = [line for service in services for line in service.hosts]
    hosts += [f"127.0.0.1\t{name}" for service in services for name in service.names]
    folders = [mount.target for mount in own.mounts if mount.kind == "folder"]
    copies = {m.target: f"{STAGING}/{n}" for n, m in enumerate(own.mounts) if m.kind == "copy"}
    if hosts or folders or copies or own.nameservers or container.command:
        await call_tool(
            container.send,
            dict,
            operation="lay_out",
            mounts=[mount.target for mount in own.host_mounts()],
            copies=copies,
            folders=[*folders, container.cwd],
            hosts=hosts,
            nameservers=own.nameservers,
        )


async def start_services(
    containers: Sequence[Container],
    stack: contextlib.AsyncExitStack,
    on_death: Callable[[], None] = lambda: None,
) -> ProcessKeys:
    """Start each container's process after those that it depends on, and wait until all are ready.

    Args:
        on_death: Called if one of the containers dies before `stack` closes.

    Returns:
        The processes that only keep the main container alive.

    Raises:
        UnusableImage: A service has failed, or has not become healthy.
    """
    runners = {each.service.name: _Runner(each, stack, on_death) for each in containers}
    order = graphlib.TopologicalSorter({c.service.name: c.service.after for c in containers})
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            for name in order.static_order():
                for earlier, condition in runners[name].service.after.items():
                    await runners[earlier].reach(condition)
                runners[name].start()
            for runner in runners.values():
                await runner.reach("service_healthy")
    except TimeoutError:
        raise UnusableImage(
            f"The task's services were not ready within {START_TIMEOUT_S:g} s. Check their "
            "depends_on and their health checks."
        ) from None
    await runners[MAIN].pass_task_health()
    for runner in runners.values():
        runner.finish_start()
    return runners[MAIN].keepalives


class _Runner:
    """Runs one service's process."""

    def __init__(
        self, container: Container, stack: contextlib.AsyncExitStack, on_death: Callable[[], None]
    ) -> None:
        self.service = container.service
        self.keepalives: ProcessKeys = set()
        self._container = container
        self._stack = stack
        self._on_death = on_death
        self._reached = set[Condition]()
        self._process: asyncio.Task[Exit]
        self._started_s = 0.0

    def start(self) -> None:
        self._started_s = monotonic()
        self._process = asyncio.create_task(self._run())
        self._process.add_done_callback(lambda task: task.cancelled() or task.exception())
        self._stack.push_async_callback(asyncio.wait, [self._process])
        self._stack.callback(self._process.cancel)

    async def reach(self, condition: Condition) -> None:
        """Wait until the service is in this condition. Without a health check it is healthy."""
        if condition == "service_completed_successfully":
            await asyncio.wait([self._process])
        elif "service_started" not in self._reached:
            await self._settle()
            self._reached.add("service_started")
        if condition == "service_healthy" and condition not in self._reached:
            await self._become_healthy()
            self._reached.add(condition)
        self._has_ended()

    async def pass_task_health(self) -> None:
        """Run the health check of task.toml at Harbor's times, which begin at once."""
        check = self.service.task_health
        grace_until_s = monotonic() + (check.start_period_s or 0)
        failures = 0
        while check.test:
            is_in_grace = monotonic() < grace_until_s
            response, output = await self._call("execute", check.test, timeout_s=check.timeout_s)
            if response["code"] == 0:
                return
            failures += not is_in_grace
            if failures >= (check.retries or 1):
                raise UnusableImage(
                    f"The health check in the task's task.toml failed {failures} times. The last "
                    f"one printed {output[-SHOWN_CHARS:].decode(errors='replace')!r}."
                )
            await asyncio.sleep((check.start_interval_s if is_in_grace else check.interval_s) or 0)

    def finish_start(self) -> None:
        """Raise if the process has failed by now. A later failure of another service is logged."""
        if not self._has_ended() and self.service.name != MAIN:
            self._process.add_done_callback(self._warn_of_failure)

    def _warn_of_failure(self, process: asyncio.Task[Exit]) -> None:
        if not process.cancelled() and not process.exception() and process.result().code:
            log.warning("%s", self._describe(process.result()))

    def _describe(self, ended: Exit) -> str:
        return (
            f"The process of the task's service {self.service.name!r} has exited with code "
            f"{ended.code}. Its output ends with {ended.output[-SHOWN_CHARS:]!r}."
        )

    def _has_ended(self) -> bool:
        """Return whether the process has ended properly. Raise UnusableImage if it has failed."""
        if not self._process.done():
            return False
        ended = self._process.result()
        is_needed = self.service.name == MAIN and not self.service.waits_for_input
        if ended.code or (is_needed and self._container.command):
            advice = " Under Harbor, that ends the container." if is_needed else ""
            raise UnusableImage(self._describe(ended) + advice)
        return True

    async def _run(self) -> Exit:
        if not self._container.command:
            return Exit(0, "")
        restarts = 0
        while True:
            try:
                response, output = await self._call(
                    "run", self._container.command, runner="", files={}
                )
            except (SandboxDied, NoResponse):
                if self.service.name != MAIN:
                    self._on_death()
                raise
            except SandboxError as error:  # The program or the user does not exist.
                return Exit(127, str(error))
            may_restart = response["code"] or self.service.restarts_always
            if not may_restart or restarts >= self.service.max_restarts:
                return Exit(response["code"], output.decode(errors="replace"))
            restarts += 1
            await asyncio.sleep(RESTART_PAUSE_S)

    async def _call(
        self, operation: str, command: Sequence[str], **request: Any
    ) -> tuple[dict[str, int], bytes]:
        container = self._container
        response, output = await call_tool(
            container.send,
            dict[str, int | bool],
            operation=operation,
            command=list(command),
            cwd=container.cwd,
            env=dict(container.env),
            user=container.user,
            **request,
        )
        if "code" not in response:
            raise SandboxError("the sandbox sent a response without an exit code")
        return response, output

    async def _settle(self) -> None:
        """Wait until the process has done its work, which Harbor's slower start gives time for."""
        is_main = self.service.name == MAIN
        if not is_main and self._health().test:
            return
        if not is_main and self.service.ports:
            while monotonic() < self._started_s + LISTEN_S and not self._has_ended():
                if self.service.ports & await _listening_ports(self._container.send):
                    return
                await asyncio.sleep(POLL_S)
            return
        before: ProcessKeys = set()
        quiet_since_s = monotonic()
        while not self._has_ended():
            found, _ = await list_processes(self._container.send)
            self.keepalives = _keepalives(found)
            now = {process.key for process in found}
            is_busy = any(p.state == "R" or (is_main and _is_pause(p)) for p in found)
            if is_busy or not now or now != before:
                quiet_since_s = monotonic()
            before = now
            if self.keepalives or monotonic() > min(
                quiet_since_s + QUIET_S, self._started_s + SETTLE_S
            ):
                return
            await asyncio.sleep(POLL_S)

    def _health(self) -> HealthCheck:
        """Return the health check with Docker's defaults, and its test as a command."""
        own, image = self.service.health, self._container.health
        kind, *words = own.test or (image.test if self._container.command else None) or ["NONE"]
        return HealthCheck(
            test={"CMD": words, "CMD-SHELL": ["/bin/sh", "-c", *words]}.get(kind),
            interval_s=own.interval_s or image.interval_s or 30.0,
            timeout_s=own.timeout_s or image.timeout_s or 30.0,
            start_period_s=own.start_period_s or image.start_period_s,
            start_interval_s=own.start_interval_s or image.start_interval_s or 5.0,
            retries=own.retries or image.retries or 3,
        )

    async def _become_healthy(self) -> None:
        """Run the health check at Docker's times. An earlier one could pass during a setup."""
        check, failures, last_s = self._health(), 0, self._started_s
        grace_until_s = self._started_s + (check.start_period_s or 0)
        while check.test:
            interval_s = check.interval_s or 0
            if last_s < grace_until_s:
                interval_s = min(interval_s, check.start_interval_s or 0)
            await asyncio.sleep(last_s + interval_s - monotonic())
            if self._has_ended() and self._container.command:
                return
            response, output = await self._call("execute", check.test, timeout_s=check.timeout_s)
            if response["code"] == 0:
                return
            last_s = monotonic()
            failures += last_s > grace_until_s
            if failures == check.retries:
                raise UnusableImage(
                    f"The task's service {self.service.name!r} failed {failures} health checks. "
                    f"The last one printed {output[-SHOWN_CHARS:].decode(errors='replace')!r}."
                )


def _keepalives(processes: Sequence[Process]) -> ProcessKeys:
    """Return the service's process and those that it waits for, if they only wait forever.

    A background process is never among them, because it may hold a lock or be part of the task.
    """
    chain: ProcessKeys = set()
    candidates = sorted(processes, key=lambda process: process.pid)[:1]
    while candidates:
        process = max(candidates, key=lambda process: process.pid)
        chain.add(process.key)
        if re.fullmatch(_WAIT_FOREVER, process.command):
            return chain
        program = posixpath.basename(process.command.partition(" ")[0])
        if process.state != "S" or not {process.name, program}.intersection(_WRAPPERS):
            break
        candidates = [child for child in processes if child.parent == process.pid]
        # After `exec "$@"`, the older children are the entry point's background jobs.
        if len(candidates) > 1 and not _KEEPALIVE.fullmatch(process.command):
            break
    return set()


def _is_pause(process: Process) -> bool:
    return process.name == "sleep" and not re.fullmatch(_WAIT_FOREVER, process.command)


async def _listening_ports(send: Send) -> set[int]:
    ports = set[int]()
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(SandboxError):  # The host may lack IPv6.
            _, rows = await call_tool(send, dict, operation="read_file", path=f"/proc/net/{table}")
            ports.update(int(port, 16) for port in re.findall(rb":([0-9A-F]{4}) \S+ 0A ", rows))
    return ports
