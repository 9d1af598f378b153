"""The requests to an object store: every one of this package is one of these.

They decide nothing. An answer may get lost, so an error of `create` or `delete` says nothing about
what became of the object: its caller looks (F9.3).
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
_MOST_PIECES = 10_000  # of one object, on S3
_WINDOW = 4  # pieces of one object at a time


@frozen
class Object:
    """What a listing says of one. modified_s: since the epoch."""

    size_bytes: int
    modified_s: float


class Bucket:
    """A bucket, or what is in it below a prefix. place: a URL, or a store of `obstore.store`.
    Raises ValueError."""

    def __init__(self, place: str | ObjectStore) -> None:
        if isinstance(place, str | os.PathLike):
            place = os.fspath(place).strip()
            if not place:
                raise ValueError("the bucket's URL is empty: is a variable unset?")
        self.name = redacted_url(place) if isinstance(place, str) else repr(place)
        try:
            self._store = client_of(place) if isinstance(place, str) else place
            # Now: a client reads environment variables, which may name another store later.
            self._no_bulk = without_bulk_delete(self._store)
        except (BaseError, ValueError) as error:
            why = f"{self.name} names no bucket that can be used: {summary(error)}"
            raise ValueError(why) from None

    @property
    def is_remote(self) -> bool:
        return not isinstance(self._store, LocalStore | MemoryStore)

    def replace(self, name: str, data: bytes) -> None:
        """Overwrite an object. Where the store has If-Match, a deleted one never comes back."""
        with self._step("replace", name):
            found = obstore.get(self._store, name).meta
            version: UpdateVersion = {"e_tag": found["e_tag"]}
            if found["version"]:  # GCS compares this instead
                version["version"] = found["version"]
            try:
                obstore.put(self._store, name, data, mode=version)
            except PreconditionError:
                if self.read(name) != data:  # equal: the put was repeated after a lost answer
                    raise
            except (GenericError, NotImplementedError) as error:
                if not is_unsupported(error):
                    raise
                obstore.put(self._store, name, data)

    def children(self, folder: str) -> tuple[list[str], list[str]]:
        """The names of the folders and of the objects directly in `folder`."""
        with self._step("list", folder):
            found = obstore.list_with_delimiter(self._store, folder or None)
        files = [os.path.basename(entry["path"]) for entry in found["objects"]]
        return [os.path.basename(prefix) for prefix in found["common_prefixes"]], files

    def create(self, name: str, data: bytes) -> bool:
        """Write an object that is not there yet. False: it is, with another content.

        A refusal does not prove that it is there: with 409, S3 says that another put is under way,
        which may still land or fail (F9.3).
        """
        for pause_s in (0, *CONFLICT_PAUSES_S):
            time.sleep(pause_s)
            if self._put_if_absent(name, data):
                return True
            if (found := self.read(name)) is not None:
                return found == data  # ours, if the put was sent again after its answer got lost
        why = "create: another put of this object is still under way (409): try again later"
        raise OSError(errno.EBUSY, why, f"{self.name}/{name}")

    def check_conditions(self, name: str, data: bytes) -> None:
        """Raises OSError if the store takes a second put of this object. data: what is in it, so
        that such a store loses nothing (F9.7)."""
        if self._put_if_absent(name, data):
            raise self._no_conditions("it took a second put of the same object")

    def _put_if_absent(self, name: str, data: bytes, *, retry: bool = True) -> bool:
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
        why = (
            f"this store does not honour conditional puts (If-None-Match), on which the safety of "
            f"snapshots rests: {evidence}; upgrade it, move the prefix to a store that does, or "
            f"use a FolderStore"
        )
        return OSError(errno.EOPNOTSUPP, why, self.name)

    def read(self, name: str) -> bytes | None:
        """None: there is no such object. What is too long for a manifest is cut off behind that."""
        try:
            with self._step("read", name):
                return self._begin(name, LIMIT_BYTES)
        except FileNotFoundError:
            return None
        except PermissionError:
            # S3 answers 403 for a missing object to those who may not list the whole bucket.
            folder, _, last = name.rpartition("/")
            with contextlib.suppress(OSError):
                if last not in self.names(folder):
                    return None
            raise

    def _begin(self, name: str, limit_bytes: int) -> bytes:
        """An object, or more than `limit_bytes` of it, which its reader refuses: somebody may have
        put there what no memory holds."""
        data = bytearray()
        for piece in obstore.get(self._store, name):
            data += piece
            if len(data) > limit_bytes:
                break
        return bytes(data)

    def names(self, folder: str) -> dict[str, Object]:
        """Everything below `folder`, by its name there."""
        with self._step("list", folder):
            return {
                entry["path"].removeprefix(f"{folder}/"): Object(
                    entry["size"], entry["last_modified"].timestamp()
                )
                for chunk in obstore.list(self._store, folder)
                for entry in chunk
            }

    def upload(self, name: str, size_bytes: int, content: Iterator[bytes]) -> None:
        """An object appears whole, or not at all. An error of `content` ends it, and is raised."""
        with self._step("upload", name):
            if size_bytes <= PIECE_BYTES:  # one request where pieces take three
                data = b"".join(content)
                try:
                    obstore.put(self._store, name, data)
                except AlreadyExistsError:  # 409: an earlier try is still under way
                    if not self.create(name, data):
                        raise
                return
            piece = max(PIECE_BYTES, -(-size_bytes // _MOST_PIECES))
            obstore.put(self._store, name, content, chunk_size=piece, max_concurrency=_WINDOW)

    def download(self, name: str, size_bytes: int) -> Iterator[bytes]:
        """The content of an object, several pieces at once. Raises FileNotFoundError."""
        with self._step("download", name):
            if size_bytes <= PIECE_BYTES:
                yield self._begin(name, size_bytes)
                return
            pieces = [
                partial(self._piece, name, begin, min(begin + PIECE_BYTES, size_bytes))
                for begin in range(0, size_bytes, PIECE_BYTES)
            ]
            for first in range(0, len(pieces), _WINDOW):
                yield from run_parallel(pieces[first : first + _WINDOW])

    def _piece(self, name: str, begin: int, end: int) -> bytes:
        return bytes(obstore.get_range(self._store, name, start=begin, end=end))

    def delete(self, names: Iterable[str]) -> None:
        """What is gone already is fine. Raises OSError saying how many stay (F9.8)."""
        gone = list(names)
        try:
            if gone:
                obstore.delete(self._store, gone)
        except (BaseError, OSError) as error:  # its first error ended it, even "not found"
            if is_unsupported(error):
                self._store = self._no_bulk
            self._delete_each(gone)

    def _delete_each(self, names: list[str]) -> None:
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
            if not deleted:  # the store is away: each further request would wait for it, too
                break
            left -= deleted
        if errors:
            why = f"{left} of {len(names)} objects may still be there: {errors[0].strerror}"
            raise OSError(errors[0].errno, why, errors[0].filename)

    @contextlib.contextmanager
    def _step(self, what: str, name: str) -> Iterator[None]:
        """Errors are OSError with step and object, and without their cause, which quotes the whole
        answer: it may repeat a token."""
        try:
            yield
        except (BaseError, FileNotFoundError) as error:
            if isinstance(error, OSError) and error.errno is not None:  # a file of ours
                raise
            raise as_os_error(error, self._store, what, f"{self.name}/{name}") from None
