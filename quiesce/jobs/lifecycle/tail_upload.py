"""Keeps the tail of a job's log in its bucket, for a restart on an empty disk (F9.12)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING

from quiesce.fsm.ports.outcome import InvariantError
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.timing import now_s
from quiesce.jobs.playing.controllers import JobController
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.gym.client.client import cancel_all
from quiesce.storage.parts.shared_log import UPLOAD_EVERY_S, upload_failure
from quiesce.util.daemons import SerialDaemonExecutor, to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

if TYPE_CHECKING:
    from quiesce.storage.bucket.log_uploader import LogUploader

log = logger("quiesce.job")

LAST_UPLOAD_S = 5.0
OBJECTS_PER_SNAPSHOT = 300  # A restore reads them one by one, and loses all after a gap.


@contextlib.asynccontextmanager
async def uploading_tail(
    store: Store, plane: LogDataPlane, rl: JobController
) -> AsyncIterator[None]:
    """Upload the log's new lines during the block, if the store has a bucket. Nobody waits for it.

    The block should end with the job's last save.
    """
    if not hasattr(store, "log_uploader"):
        yield
        return
    upload = _TailUpload(store.log_uploader(plane.writer), plane, rl)
    repeating = asyncio.create_task(upload.repeat())
    try:
        yield
    finally:
        await cancel_all([repeating])
        await upload.end()


class _TailUpload:
    """Calls a `LogUploader` in one thread, so that a request that hangs holds back the next."""

    def __init__(self, uploader: LogUploader, plane: LogDataPlane, rl: JobController) -> None:
        self._uploader = uploader
        self._plane = plane
        self._rl = rl
        self._thread = SerialDaemonExecutor()

    async def repeat(self) -> None:
        errors = ThrottledLog(log)
        while True:
            next_s = now_s() + UPLOAD_EVERY_S
            try:
                await self._log_loaded_code()
                await self._catch_up()
            except OSError as error:
                errors.record(*upload_failure(error))
            else:
                errors.reset()
            if self._uploader.new_objects >= OBJECTS_PER_SNAPSHOT:
                self._uploader.new_objects = 0
                self._plane.tail.needs_snapshot.set()
            await asyncio.sleep(next_s - now_s())

    async def end(self) -> None:
        """Delete the tail if the last save has made it needless, and otherwise complete it."""
        with contextlib.suppress(OSError):  # The next start continues from what has arrived.
            async with asyncio.timeout(LAST_UPLOAD_S):
                await self._plane.catch_up()
                if self._plane.tail.is_needless:
                    await self._in_thread(self._uploader.delete_all)
                else:
                    await self._catch_up()

    async def _log_loaded_code(self) -> None:
        """Add the files that workers have loaded to the ledger. An empty disk lacks their list."""
        if (code := self._rl.settings.code) is not None:
            before = code.records
            await to_daemon(code.update_records)
            if code.records != before:
                with contextlib.suppress(InvariantError, ValueError):  # The next save reports it.
                    await self._rl.flush_log()

    async def _catch_up(self) -> None:
        while await self._in_thread(self._uploader.upload_next):
            pass

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function)
