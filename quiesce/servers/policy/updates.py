"""A policy server's part in weight updates: freezing model servers, and labelling versions."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.client import gather_all, gather_refusals
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.weights import (
    CACHE_NOT_RESET,
    CACHE_STALE,
    CANNOT_FREEZE,
    UNKNOWN_VERSION,
    WeightsState,
)
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.policy.loop_request import CACHE_SALT
from quiesce.servers.policy.model_servers import (
    CallFailed,
    ModelServer,
    PauseRoutes,
    wait_before_timeout,
)
from quiesce.storage.disk import durable
from quiesce.util.daemons import to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.gym.policy")


PLACEHOLDER = "{version}"

RETRY_PAUSE_S = 1.0
THAW_EVERY_S = 1.0


class Updates:
    """Tracks which version of the weights one policy server's model servers have.

    Attributes:
        version: The version that the model servers have, or UNKNOWN_VERSION.
    """

    def __init__(
        self,
        gate: ServerGate,
        servers: Sequence[ModelServer],
        version: int,
        versioned_fields: Mapping[str, str],
        *,
        reset_cache: bool,
    ) -> None:
        for name, template in versioned_fields.items():
            if not (isinstance(template, str) and PLACEHOLDER in template):
                raise ValueError(
                    f"versioned_fields[{name!r}] is {template!r:.80}. It must be a text with "
                    f"{PLACEHOLDER} in it, such as 'policy-{PLACEHOLDER}'"
                )
        self._gate, self._servers, self._reset_cache = gate, servers, reset_cache
        self._fields = dict(versioned_fields)
        self._in_use = [*servers[:1]]  # and then those that rollouts have moved to
        self.version = self._initial_version = version
        self._models_before = frozenset[str]()
        self._superseded = frozenset[str]()  # models from before the last update that added one

    def follow(self, before: WeightsState | None, now: WeightsState) -> None:
        """Adopt the weight version that the trainer announces in `now`, if that has changed.

        An unchanged announcement is ignored, because users may also set `version` themselves.
        """
        if now.version is None:
            if before is not None and before.version is not None:  # another job has taken over
                self.version = self._initial_version
        elif before is None:
            # After a restore, the user may start the server with the checkpoint's version.
            has_checkpoint = (
                now.version == UNKNOWN_VERSION and now.checkpoint_version == self.version != 0
            )
            self.version = self.version if has_checkpoint else now.version
        elif (before.version, before.fence.incarnation) != (now.version, now.fence.incarnation):
            self.version = now.version

    def add_servers(self, servers: Sequence[ModelServer]) -> None:
        """Reset the caches of these model servers too, after later updates."""
        self._servers = [*self._servers, *servers]
        self._in_use += servers

    async def is_replacement_paused(self, *, is_vllm: bool = False) -> bool:
        """Return whether a model server that rollouts have moved to is known to be paused."""
        states = (server.is_paused(is_vllm=is_vllm) for server in self._in_use[1:])
        return any(await asyncio.gather(*states))

    def current(self) -> int:
        """Return the version of the weights that the model servers generate with now.

        The result is UNKNOWN_VERSION if this server's pause ended before the trainer finished its
        update, because the weights may then change at any moment.
        """
        state = self._gate.weights
        unheld = state is not None and state.paused and not self._gate.closed
        return UNKNOWN_VERSION if unheld else self.version

    # -- requests ------------------------------------------------------------------------------

    def versioned_fields(self) -> dict[str, str]:
        """Return the configured request fields, with the weight version filled in.

        An example is {"model": "policy-7"}. Raises Refused if the version is unknown.
        """
        if not self._fields:
            return {}
        if self.version == UNKNOWN_VERSION:
            why = "versioned_fields needs the version of the weights, which is unknown"
            raise Refused(wire.UNREACHABLE, f"{why}: call set_policy_version() after a restore")
        state = self._gate.weights
        version, incarnation = str(self.version), str(state.fence.incarnation if state else 0)
        return {
            name: text.replace(PLACEHOLDER, version).replace("{incarnation}", incarnation)
            for name, text in self._fields.items()
        }

    def cache_salt(self) -> str | None:
        """Return the configured salt for a call of no rollout, which gets no other field.

        While the version is unknown, each such call gets a salt of its own.
        """
        if CACHE_SALT not in self._fields:
            return None
        if self.current() == UNKNOWN_VERSION:
            return secrets.token_hex(16)
        return self.versioned_fields()[CACHE_SALT]

    def is_superseded(self, model: str) -> bool:
        """Return whether a weight update has added a newer model, so this one may be outdated."""
        return model in self._superseded

    # -- the trainer's pause -------------------------------------------------------------------

    async def before_update(self) -> None:
        """Remember which models are served, to detect any that the weight update adds."""
        self._models_before = await self._model_names()

    async def after_update(self, message: wire.Control, skipped: Collection[str] = ()) -> None:
        """Check for added models, and reset the caches of all servers not named in `skipped`.

        Raises Refused(cache_stale) or Refused(cache_not_reset).
        """
        late = Refused(
            CACHE_STALE,
            "a model server did not reset its prefix cache in time: raise lease_s to wait longer",
        )
        # The last try gets some time, so that the error can name its cause.
        until_s = now_s() + 0.8 * message.timeout_s
        work = asyncio.create_task(self._after_update(skipped, until_s))
        try:
            await wait_before_timeout(message, work, late)
        except Refused as refusal:
            # A salt or an adapter's name keeps each version's entries in the cache apart.
            if self._fields or self._superseded:
                raise Refused(CACHE_NOT_RESET, refusal.detail) from refusal
            raise
        finally:
            work.cancel()

    async def _after_update(self, skipped: Collection[str], until_s: float) -> None:
        """After a weight update, check for new model names, and reset caches if configured.

        If the update added a model, such as a LoRA adapter, the earlier ones are marked as
        outdated.
        """
        if self._models_before and (added := await self._model_names() - self._models_before):
            if not self._superseded:
                log.warning(
                    "The weight update added the model %s. Calls that name an earlier model are "
                    "labelled with version -1 (unknown). To send all calls to the newest one, pass "
                    "versioned_fields={'model': 'NAME-{version}'} to PolicyServer.", min(added),
                )  # fmt: skip
            self._superseded = self._models_before
        if self._reset_cache:
            servers = {it.name: it for it in self._servers if it.name not in skipped}
            resets = {name: server.reset_cache(until_s) for name, server in servers.items()}
            if refusals := (await gather_refusals(resets)).values():
                is_stale = any(refusal.code == CACHE_STALE for refusal in refusals)
                detail = "; ".join(refusal.detail for refusal in refusals)
                raise Refused(CACHE_STALE if is_stale else CACHE_NOT_RESET, detail)

    async def _model_names(self) -> frozenset[str]:
        """Return the model ids that the model servers list, to detect newly added ones.

        Return an empty set if the `versioned_fields` option overrides each request's model, because
        no call can then use an outdated model.
        """
        if "model" in self._fields:
            return frozenset()
        listed = await asyncio.gather(*(server.models() for server in self._in_use))
        return frozenset(str(model.get("id")) for models in listed for model in models)


@define
class _Freeze:
    """One pause of the model servers, with the tasks that begin and end it.

    Attributes:
        evaluations: The number of calls in flight that need the model during the pause.
        thawing: Keeps the model servers running while there are such calls.
    """

    fence: Fence
    evaluations: int = 0
    thawing: asyncio.Task[None] | None = None
    pausing: asyncio.Task[None] = field(init=False)
    resuming: asyncio.Task[None] = field(init=False)


class Freezer:
    """Pauses and resumes the model servers of one policy server, one operation at a time (U6).

    While they are paused, a marker file exists in the root. If this process dies, its successor can
    then tell this pause from one that the trainer made itself. Without a shared root, the
    successor relies on `WeightsState.frozen` instead.

    Args:
        replicas: The servers to which rollouts may move. One that does not respond is skipped,
            because it may be gone for good.
        on_frozen: Called with the new value of `frozen`.

    Attributes:
        frozen: Whether this process has paused the model servers, or is about to.
    """

    def __init__(
        self,
        gate: ServerGate,
        servers: Sequence[ModelServer],
        routes: PauseRoutes | None,
        replicas: Sequence[ModelServer],
        on_frozen: Callable[[bool], None],
    ) -> None:
        self._on_frozen = on_frozen
        self._gate, self._servers, self._can_freeze = gate, servers, routes is not None
        self._replicas, self._used_replicas = replicas, list[ModelServer]()
        self._paused = servers  # those to which the last pause was sent
        self._names = ", ".join(server.name for server in servers)
        self._marker = gate.root / f"frozen-by-{gate.part.name.replace('/', '-')}"
        self._last: asyncio.Task[None] | None = None
        self._freeze: _Freeze | None = None
        self._resume_errors = ThrottledLog(log)
        self.frozen = False

    def mark_used(self, replica: ModelServer) -> None:
        """Include a replica in later pauses, because rollouts have moved to it."""
        if replica in self._replicas:
            self._used_replicas.append(replica)

    def recover(self) -> None:
        """Resume model servers that an earlier process left paused, unless weights are updating."""
        state = self._gate.weights
        if self._last is not None or not self._can_freeze or (state is not None and state.paused):
            return
        if not self._gate.has_private_root:
            self._enqueue(self._resume_if_marked)
        elif state is not None and self._gate.weights_confirmed:
            self._enqueue(self._resume_inherited if state.frozen else self._warn_if_paused)

    def close(self) -> None:
        """Cancel the background tasks, without resuming the model servers."""
        if self._last is not None:
            self._last.cancel()
        if self._freeze is not None:
            self._freeze.resuming.cancel()
            if self._freeze.thawing is not None:
                self._freeze.thawing.cancel()

    def is_freezing(self) -> bool:
        """Return whether a pause that freezes generations is in force, even if it is thawed."""
        return self._freeze is not None and self._is_held(self._freeze.fence)

    async def is_paused(self, *, is_vllm: bool = False) -> bool:
        """Return whether a model server is known to be paused, by this process or another."""
        states = (server.is_paused(is_vllm=is_vllm) for server in self._servers)
        return self.frozen or any(await asyncio.gather(*states))

    @contextlib.asynccontextmanager
    async def thawed(self) -> AsyncIterator[None]:
        """Let paused model servers run during the block, for an evaluation's model call (U12).

        They are paused again before the last such call returns, because the trainer may then change
        the weights. Raises Refused(cannot_freeze).
        """
        if (freeze := self._freeze) is None or not self._is_held(freeze.fence):
            yield
            return
        if freeze.thawing is None:
            freeze.thawing = asyncio.create_task(self._keep_thawed(freeze))
        try:
            await self._count_evaluation(freeze, +1)
            yield
        finally:
            await self._count_evaluation(freeze, -1)

    async def _keep_thawed(self, freeze: _Freeze) -> None:
        """Repeat the resume while an evaluation's calls are in flight, until the pause ends.

        Another policy server may share a model server, and pauses it when its own calls end. Each
        one's last request is a pause, so the model server is paused once all calls have ended.
        """

        async def resume() -> None:
            if freeze.evaluations and self._is_held(freeze.fence):
                await asyncio.gather(*map(self._resume_one, self._servers))

        while self._is_held(freeze.fence):
            await asyncio.sleep(THAW_EVERY_S)
            await self._enqueue(resume)

    async def _count_evaluation(self, freeze: _Freeze, change: int) -> None:
        """Count an evaluation's model call as begun (`change` is 1) or ended (-1) in a pause.

        The model servers run while any such call is in flight, and are paused again afterwards.
        """
        freeze.evaluations += change
        if self._is_held(freeze.fence):
            await shield(self._enqueue(partial(self._adjust, freeze)))

    # -- routes --------------------------------------------------------------------------------

    async def freeze(self, message: wire.Control) -> wire.Report:
        """Pause the model servers. A repeated request gets the result of the first."""
        if not self._can_freeze:
            raise Refused(
                CANNOT_FREEZE,
                f"this policy server does not know how to pause {self._names}: start it with "
                "pause_routes='vllm' or 'sglang', or pause with generations='finish'",
            )
        self.check_held(message, "pause the model servers")
        fence = message.fence
        if self._freeze is None or self._freeze.fence != fence:
            self._freeze = freeze = _Freeze(fence)
            freeze.pausing = self._enqueue(partial(self._adjust, freeze))
            freeze.resuming = asyncio.create_task(self._resume_after(freeze))
        await wait_before_timeout(message, self._freeze.pausing, self._timeout_error("paused"))
        return self._gate.status()

    def check_held(self, message: wire.Control, action: str) -> None:
        """Raise Refused unless the message's pause is in force. `action` is what it asks for."""
        if not self._is_held(message.fence):
            raise Refused(
                wire.INVALID_PHASE,
                f"Cannot {action}, because this policy server is not paused for {message.label}.",
            )

    async def resume(self, message: wire.Release) -> wire.Report:
        """End this server's pause at once, and return when the model servers run again too."""
        report = await self._gate.resume(message)
        if self._freeze is not None and self._freeze.fence == message.fence:
            await wait_before_timeout(
                message, self._freeze.resuming, self._timeout_error("resumed")
            )
        return report

    def _timeout_error(self, done: str) -> Refused:
        """Return the error for model servers that have not "paused" or "resumed" in time."""
        return Refused(wire.UNREACHABLE, f"{self._names} has not {done} yet")

    # -- the model servers ---------------------------------------------------------------------

    def _is_held(self, fence: Fence) -> bool:
        """Return whether this pause is still in force, and its calls in flight have ended."""
        return self._gate.drained and self._gate.fence == fence

    def _enqueue(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        """Queue an operation to run after the previous one."""

        async def after(before: asyncio.Task[None] | None) -> None:
            """Wait for the previous operation, even if it fails, and then run this one."""
            with contextlib.suppress(Exception):  # the caller of that operation gets its error
                await (before or asyncio.sleep(0))
            await work()

        self._last = asyncio.create_task(after(self._last))
        return self._last

    async def _resume_after(self, freeze: _Freeze) -> None:
        """Resume the model servers once the policy server's pause ends, for whatever reason."""
        await self._gate.until(lambda: not self._is_held(freeze.fence))
        await self._enqueue(partial(self._adjust, freeze))

    async def _adjust(self, freeze: _Freeze) -> None:
        """Pause or resume the model servers, whichever is needed now.

        They must be paused while the policy server is, except during an evaluation's model calls.
        """
        if self._is_held(freeze.fence) and not freeze.evaluations:
            if not self.frozen:
                self.frozen = True  # set first, since a failed request may still pause them
                self._on_frozen(True)
                await self._mark(partial(durable.write_file, self._marker, b""))
                self._paused = await self._own_servers_and(self._used_replicas)
                # Another policy server may resume a shared model server for its own evaluation.
                verify = freeze.thawing is None
                await gather_all(
                    {str(n): s.pause(verify=verify) for n, s in enumerate(self._paused)}
                )
        elif self.frozen:
            await self._resume_all()

    async def _resume_if_marked(self) -> None:
        """Resume the model servers if a marker file says an earlier process paused them."""
        with contextlib.suppress(OSError):
            if await to_daemon(durable.exists, self._marker):
                log.warning("Resuming %s, which an earlier process left paused.", self._names)
                await self._resume_inherited()

    async def _resume_inherited(self) -> None:
        """End an earlier process's pause, which may have included any replica."""
        self._paused = await self._own_servers_and(self._replicas)
        await self._resume_all()

    async def _own_servers_and(self, replicas: Sequence[ModelServer]) -> list[ModelServer]:
        """Return this policy server's own model servers, and those of `replicas` that respond."""
        responses = await asyncio.gather(*(replica.responds() for replica in replicas))
        return [*self._servers, *compress(replicas, responses)]

    async def _warn_if_paused(self) -> None:
        """Report a pause, since a trainer that restarts on another node has forgotten a freeze."""
        if await self.is_paused():
            log.warning(
                "Found %s already paused, and quiesce will not end that pause. If you did not "
                "pause it, an earlier job died during a weight update. In that case, resume it "
                "yourself.", self._names,
            )  # fmt: skip

    async def _resume_all(self) -> None:
        """Resume the paused model servers, and remove the file that marks them as paused."""
        await asyncio.gather(*map(self._resume_one, self._paused))
        self.frozen = False
        self._on_frozen(False)
        await self._mark(partial(durable.remove_file, self._marker))

    async def _resume_one(self, server: ModelServer) -> None:
        """Resume a model server, retrying until it succeeds.

        A server that lacks the route or rejects the key was never paused, so it is not retried.
        """
        while True:
            try:
                await server.resume()
            except CallFailed as error:
                advice = "Check its pause routes and key." if error.is_final else "Retrying."
                self._resume_errors.record(
                    f"Could not resume generation on {server.name}", error, advice
                )
                if error.is_final:
                    return
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self._resume_errors.reset()
                return

    async def _mark(self, change: Callable[[], None]) -> None:
        """Run `change`, which writes or removes the file that marks the model servers as paused.

        An OSError is logged instead of raised.
        """
        try:
            await to_daemon(change)
        except (FileExistsError, FileNotFoundError):
            pass
        except OSError as error:
            log.warning(
                "Could not update %s (%s). If this policy server dies during a pause, resume the "
                "model servers yourself.", self._marker.name, error.strerror,
            )  # fmt: skip
