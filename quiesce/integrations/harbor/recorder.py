"""Records one attempt at a Harbor trial, and replays what earlier attempts have recorded.

Commands up to the sandbox's save point get their logged results, and later ones really run. A model
call gets its recorded reply if its request is the same. So a trial keeps its turns up to the save
point, and beyond it for as long as the commands print what they did before.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import hashlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NoReturn

from attrs import evolve

from quiesce.participants.local.playing import recorded
from quiesce.sandboxes.backends.archive import StateArchive
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecRequest,
    ExecResult,
    SandboxError,
    saves_processes,
)
from quiesce.sandboxes.terminal.saved import CommandLog, SavedTerminal
from quiesce.sandboxes.terminal.session import (
    CommandsLost,
    TerminalCall,
    TerminalSession,
    log,
)
from quiesce.util.daemons import to_daemon
from quiesce.util.shielding import shield

_NEWEST = "newest"
# Harbor's own random names, none of which is used on both sides of a model call.
_RANDOM_NAMES = re.compile(r"(?<=paste-)[0-9a-f]{32}|(?<=_EOF_)[0-9a-f]{8}")


class RetryTrial(BaseException):
    """Ends an attempt without a result. It is no `Exception`, because Harbor would grade those."""


class TrialRecorder:
    """The sandbox and the model calls of one attempt. Create it inside `play`.

    Attributes:
        origin: The model server's origin, for an agent that calls it from inside the sandbox.
        gateway_url: The URL of the gateway that stands in for that origin.
        failure: Why the attempt must be repeated, or "".
    """

    def __init__(self, name: str, folder: Path) -> None:
        self._name, self._archive = name, StateArchive(folder)
        self._context, self._now_s = contextvars.copy_context(), asyncio.get_running_loop().time
        self._session: TerminalSession | None = None
        self._position, self._running, self._saving = 0, asyncio.Lock(), asyncio.Lock()
        self._limit: tuple[asyncio.Timeout, float] | None = None
        self._began_s = self._now_s()
        self.is_live = asyncio.Event()  # set once a command really runs
        self.origin = self.gateway_url = self.failure = self._inner_gateway_url = ""

    @property
    def is_replaying(self) -> bool:
        """Whether the next command's result is in the log."""
        return self._session is not None and self._position < len(self._session.log.commands)

    async def start(self, sandbox: CommandSandbox, task: dict[str, Any]) -> None:
        """Start the sandbox from its save point, if it has one. Raises SandboxError."""
        saved = await to_daemon(SavedTerminal.read, self._archive, _NEWEST)
        if saved is None or saved.log.point is None:
            saved = SavedTerminal(CommandLog({"gateway_url": self.gateway_url}))
        # Restored processes keep the URL that they were started with.
        self._inner_gateway_url = (
            saved.log.task["gateway_url"] if saves_processes(sandbox) else self.gateway_url
        )
        self._session = session = TerminalSession(
            sandbox, self._name, saved, gateway_url=self.gateway_url
        )
        session.warns = saves_processes(sandbox)  # a container is expected to refuse saves
        task = {**task, "gateway_url": self._inner_gateway_url}
        session.log = evolve(saved.log.truncated(saved.log.saved_commands), task=task)
        try:
            await session.start()
        except CommandsLost as error:
            await self._discard(str(error))
        except SandboxError as error:
            if session.log.point is None:
                raise
            self._fail(f"its sandbox did not start ({error})")

    async def stop(self) -> None:
        """Remove the sandbox."""
        if self._session is not None:
            await self._session.stop()

    async def run(self, request: ExecRequest) -> ExecResult:
        """Return a command's logged result, or run it. Raises RetryTrial."""
        async with self._running:
            if self.failure:
                raise RetryTrial
            if (session := self._session) is None:
                raise SandboxError("The trial's sandbox has not started.")
            key = self._digest(repr((request.command, request.cwd, request.user)))
            if not self.is_replaying:
                self.is_live.set()
            elif session.log.commands[self._position].key != key:
                await self._discard(f"its command {self._position + 1} differs from the saved one")
            try:
                _, result = await session.run(self._position, key, self._redirected(request))
            except CommandsLost as error:
                await self._discard(str(error))
            except SandboxError as error:
                self._fail(f"its sandbox failed ({error})")
            self._position += 1
            return result

    def _redirected(self, request: ExecRequest) -> TerminalCall:
        """Point the command at the gateway wherever it names the model server."""
        if not self.origin:
            return TerminalCall(request)
        # A judge's host or port may begin with the model server's.
        origin = re.compile(rf"{re.escape(self.origin)}(?![\w.:-])")
        gateway_url = self._inner_gateway_url
        command = [origin.sub(gateway_url, word) for word in request.command]
        env = {name: origin.sub(gateway_url, value) for name, value in request.env.items()}
        return TerminalCall(evolve(request, command=command, env=env))

    def _digest(self, text: str) -> str:
        stable = _RANDOM_NAMES.sub("", text.replace(self._name, ""))
        return hashlib.sha256(stable.encode(errors="surrogatepass")).hexdigest()

    async def _discard(self, why: str) -> NoReturn:
        """Delete the save point, so that the next attempt runs all commands again."""
        await to_daemon(SavedTerminal().write, self._archive, _NEWEST)
        self._fail(why)

    def _fail(self, why: str) -> NoReturn:
        self.failure = why
        raise RetryTrial

    @contextlib.asynccontextmanager
    async def time_limit(self, limit_s: float | None) -> AsyncIterator[None]:
        """Raise TimeoutError once the agent has worked for this long, in all attempts together."""
        self._began_s = self._now_s()
        try:
            async with asyncio.timeout(limit_s) as limit:
                self._limit = None if limit_s is None else (limit, limit_s)
                yield
        finally:
            self._limit = None

    def _elapsed_s(self) -> float:
        return self._now_s() - self._began_s

    def _set_elapsed(self, elapsed_s: float) -> None:
        """Set the agent's clock to a recorded time, so that saves and replays do not count."""
        self._began_s = self._now_s() - elapsed_s
        if self._limit and not self._limit[0].expired():
            self._limit[0].reschedule(self._began_s + self._limit[1])

    def _recorded[T](self, request: str, call: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        # With a context of its own, a call's key does not depend on the calls before it. A
        # restored program does not repeat those.
        return asyncio.create_task(recorded(request, call), context=self._context.copy())

    async def call_model[T](self, request: str, call: Callable[[], Awaitable[T]]) -> T:
        """Return a request's recorded reply, or make the call and save the sandbox meanwhile."""
        key = self._digest(request)
        began_s = await self._recorded(f"time {key}", lambda: asyncio.sleep(0, self._elapsed_s()))
        self._set_elapsed(began_s)
        saving = asyncio.create_task(self._save())

        async def timed() -> tuple[T, float]:
            return await call(), self._elapsed_s()

        try:
            reply, ended_s = await self._recorded(key, timed)
        finally:
            waited_s = await self._wait_uncharged(saving)
        if self._session and not self.is_replaying:
            # Background processes had this much time while the model generated.
            await self._session.let_processes_run(ended_s - self._elapsed_s() - waited_s)
        self._set_elapsed(ended_s)
        return reply

    async def _wait_uncharged(self, saving: asyncio.Task[None]) -> float:
        """Stop the agent's time limit until a save has ended, and return how long that took."""
        elapsed_s = self._elapsed_s()
        since_s = self._now_s()
        if self._limit and not self._limit[0].expired():
            self._limit[0].reschedule(None)
        try:
            await shield(saving)
        finally:
            self._set_elapsed(elapsed_s)
        return self._now_s() - since_s

    async def _save(self) -> None:
        async with self._saving:
            if (session := self._session) is None or self.is_replaying or self.failure:
                return
            before = session.log.point
            await session.save()
            if (saved := session.saved).log.point is not before:
                try:
                    await to_daemon(saved.write, self._archive, _NEWEST)
                    await to_daemon(self._archive.prune, saved.log.needed())
                except OSError as error:
                    log.warning("Could not save the sandbox of %s: %s", self._name, error)
