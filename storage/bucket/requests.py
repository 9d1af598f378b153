"""All requests that quiesce sends to an object store.

A response can be lost, so an error from `create` or `delete` does not tell what happened to the
object. The caller has to check (F9.3).
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING

import obstore
from attrs import frozen
from obstore.exceptions import AlreadyExistsError, BaseError, GenericError, PreconditionError
from obstore.store import LocalStore, MemoryStore, ObjectStore

from quiesce.fsm.ports.secrets import redacted_url
from quiesce.storage.bucket.clients import client_of, without_bulk_delete
from quiesce.storage.bucket.errors import as_os_error, is_unsupported, status_of, summary
from quiesce.storage.disk.parallel import MAX_THREADS, run_parallel
from quiesce.storage.format.manifest import LIMIT_BYTES

if TYPE_CHECKING:
    from obstore import UpdateVersion

PIECE_BYTES = 8 << 20
CONFLICT_PAUSES_S = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2)
_MOST_PIECES = 10_000  # S3's limit per object
_WINDOW = 4  # pieces of one object in flight at a time


@frozen
class Object:
    """One entry of a listing. `modified_s` is in seconds since the epoch."""

    size_bytes: int
    modified_s: float


class Bucket:
    """A bucket, or a prefix in one.

    `place` is a URL or a store from `obstore.store`. An unusable one raises ValueError.
    """

    def __init__(self, place: str | ObjectStore) -> None:
        if isinstance(place, str | os.PathLike):
            place = os.fspath(place).strip()
            if not place:
                raise ValueError("the bucket's URL is empty: is a variable unset?")
        self.name = redacted_url(place) if isinstance(place, str) else repr(place)
        try:
            self._store = client_of(place) if isinstance(place, str) else place
            # Create this client now, because the environment may name another store later.
            self._no_bulk = without_bulk_delete(self._store)
        except (BaseError, ValueError) as error:
            why = f"{self.name} names no bucket that can be used: {summary(error)}"
            raise ValueError(why) from None

    @property
    def is_remote(self) -> bool:
        """Whether the store is neither a local folder nor in memory."""
        return not isinstance(self._store, LocalStore | MemoryStore)

    def replace(self, name: str, data: bytes) -> None:
        """Overwrite an object. If the store supports If-Match, a deleted one is not recreated."""
        with self._step("replace", name):
            found = obstore.get(self._store, name).meta
            version: UpdateVersion = {"e_tag": found["e_tag"]}
            if found["version"]:  # GCS compares this instead
                version["version"] = found["version"]
            try:
                obstore.put(self._store, name, data, mode=version)
            except PreconditionError:
                if self.read(name) != data:  # If equal, our put was retried after a lost response.
                    raise
            except (GenericError, NotImplementedError) as error:
                if not is_unsupported(error):
                    raise
                obstore.put(self._store, name, data)

    def children(self, folder: str) -> tuple[list[str], list[str]]:
        """Return the names of the folders and of the objects directly in `folder`."""
        with self._step("list", folder):
            found = obstore.list_with_delimiter(self._store, folder or None)
        files = [os.path.basename(entry["path"]) for entry in found["objects"]]
        return [os.path.basename(prefix) for prefix in found["common_prefixes"]], files

    def create(self, name: str, data: bytes) -> bool:
        """Create an object, or return False if it already exists with different content.

        A refusal does not prove that the object exists. S3 returns 409 while another put is in
        flight, and that put may still succeed or fail (F9.3).
        """
        for pause_s in (0, *CONFLICT_PAUSES_S):
            time.sleep(pause_s)
            if self._put_if_absent(name, data):
                return True
            if (found := self.read(name)) is not None:
                return found == data  # It is ours if the put was retried after a lost response.
        why = "create: another put of this object is still under way (409): try again later"
        raise OSError(errno.EBUSY, why, f"{self.name}/{name}")

    def check_conditions(self, name: str, data: bytes) -> None:
        """Raise OSError if the store accepts a create-only put of this existing object.

        `data` must be the object's current content, so that such a store loses nothing (F9.7).
        """
        if self._put_if_absent(name, data):
            raise self._no_conditions("it took a second put of the same object")

    def _put_if_absent(self, name: str, data: bytes, *, retry: bool = True) -> bool:
        """Send a create-only put, and return False if the store reports a conflict."""
        with self._step("create", name):
            try:
                obstore.put(self._store, name, data, mode="create")
            except (AlreadyExistsError, PreconditionError):
                return False
            except (GenericError, NotImplementedError) as error:
                if is_unsupported(error):
                    raise self._no_conditions(summary(error)) from None
                if status_of(error) or not retry:
                    raise
                # obstore does not repeat a conditional put after a reset or a timeout.
                return self._put_if_absent(name, data, retry=False)
        return True

    def _no_conditions(self, evidence: str) -> OSError:
        """Return the error for a store that does not honour conditional puts."""
        why = (
            f"this store does not honour conditional puts (If-None-Match), on which the safety of "
            f"snapshots rests: {evidence}; upgrade it, move the prefix to a store that does, or "
            f"use a FolderStore"
        )
        return OSError(errno.EOPNOTSUPP, why, self.name)

    def read(self, name: str) -> bytes | None:
        """Return an object's content, or None if it does not exist.

        Reading stops once the content exceeds the size limit of a manifest.
        """
        try:
            with self._step("read", name):
                return self._begin(name, LIMIT_BYTES)
        except FileNotFoundError:
            return None
        except PermissionError:
            # S3 returns 403 for a missing object if the caller may not list the whole bucket.
            folder, _, last = name.rpartition("/")
            with contextlib.suppress(OSError):
                if last not in self.names(folder):
                    return None
            raise

    def _begin(self, name: str, limit_bytes: int) -> bytes:
        """Read an object, but stop after exceeding `limit_bytes`, since it may not fit in memory.

        A truncated result is longer than the limit, so the code that uses it rejects it.
        """
        data = bytearray()
        for piece in obstore.get(self._store, name):
            data += piece
            if len(data) > limit_bytes:
                break
        return bytes(data)

    def names(self, folder: str) -> dict[str, Object]:
        """Return all objects below `folder`, by relative name."""
        with self._step("list", folder):
            return {
                entry["path"].removeprefix(f"{folder}/"): Object(
                    entry["size"], entry["last_modified"].timestamp()
                )
                for chunk in obstore.list(self._store, folder)
                for entry in chunk
            }

    def upload(self, name: str, size_bytes: int, content: Iterator[bytes]) -> None:
        """Upload an object atomically. An error from `content` aborts the upload and is raised."""
        with self._step("upload", name):
            if size_bytes <= PIECE_BYTES:  # One request, where a multipart upload takes three.
                data = b"".join(content)
                try:
                    obstore.put(self._store, name, data)
                except AlreadyExistsError:  # 409 means that an earlier try is still in flight.
                    if not self.create(name, data):
                        raise
                return
            piece = max(PIECE_BYTES, -(-size_bytes // _MOST_PIECES))
            obstore.put(self._store, name, content, chunk_size=piece, max_concurrency=_WINDOW)

    def download(self, name: str, size_bytes: int) -> Iterator[bytes]:
        """Yield an object's content, fetching pieces in parallel. Raises FileNotFoundError."""
        with self._step("download", name):
            if size_bytes <= PIECE_BYTES:
                yield self._begin(name, size_bytes)
                return
            pieces = [
                partial(self._read_range, name, begin, min(begin + PIECE_BYTES, size_bytes))
                for begin in range(0, size_bytes, PIECE_BYTES)
            ]
            for first in range(0, len(pieces), _WINDOW):
                yield from run_parallel(pieces[first : first + _WINDOW])

    def _read_range(self, name: str, begin: int, end: int) -> bytes:
        return bytes(obstore.get_range(self._store, name, start=begin, end=end))

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring missing ones. Raises OSError with how many may remain (F9.8)."""
        gone = list(names)
        try:
            if gone:
                obstore.delete(self._store, gone)
        # A bulk delete stops at its first error, even "not found".
        except (BaseError, OSError) as error:
            if is_unsupported(error):
                self._store = self._no_bulk
            self._delete_each(gone)

    def _delete_each(self, names: list[str]) -> None:
        """Delete objects with one request each. Raises OSError if any may remain."""
        errors, left = list[OSError](), len(names)

        def delete(name: str) -> bool:
            try:
                with contextlib.suppress(FileNotFoundError), self._step("delete", name):
                    obstore.delete(self._no_bulk, name)
            except OSError as error:
                errors.append(error)
                return False
            return True

        for first in range(0, len(names), MAX_THREADS):
            batch = names[first : first + MAX_THREADS]
            deleted = sum(run_parallel([partial(delete, name) for name in batch]))
            # The store is probably unreachable, so further requests would only wait.
            if not deleted:
                break
            left -= deleted
        if errors:
            why = f"{left} of {len(names)} objects may still be there: {errors[0].strerror}"
            raise OSError(errors[0].errno, why, errors[0].filename)

    @contextlib.contextmanager
    def _step(self, what: str, name: str) -> Iterator[None]:
        """Convert obstore's errors to an OSError that names the step and the object.

        The cause is suppressed, because it quotes the whole response, which may echo a token.
        """
        try:
            yield
        except (BaseError, FileNotFoundError) as error:
            if isinstance(error, OSError) and error.errno is not None:  # from a local file
                raise
            raise as_os_error(error, self._store, what, f"{self.name}/{name}") from None
