"""All requests that quiesce sends to an object store.

A response can be lost, so an error from `create` or `delete` does not tell what happened to the
object. The caller has to check (F9.3).
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import obstore
from attrs import frozen
from obstore.exceptions import (
    AlreadyExistsError,
    BaseError,
    GenericError,
    PermissionDeniedError,
    PreconditionError,
    UnauthenticatedError,
)
from obstore.store import (
    AzureStore,
    GCSStore,
    LocalStore,
    MemoryStore,
    ObjectStore,
    S3Store,
    from_url,
)

from quiesce.storage.bucket.budget import ByteBudget
from quiesce.storage.disk.paths import unexpanded
from quiesce.storage.disk.tree import MAX_THREADS, run_parallel
from quiesce.storage.format.manifest import LIMIT_BYTES
from quiesce.util import portable
from quiesce.util.importing import install_command
from quiesce.util.logs import logger
from quiesce.util.secrets import redacted, redacted_url

if TYPE_CHECKING:
    from botocore.session import Session
    from obstore import UpdateVersion
    from obstore.store import S3Credential

log = logger("quiesce.storage")

# botocore renews credentials at least ten minutes before they expire, and obstore requests new ones
# five minutes before the expiry given here. obstore's Boto3CredentialProvider would cache them for
# 25 minutes, which is too long.
_CREDENTIALS_LIFETIME = timedelta(minutes=6)
_FILES = {"AWS_CONFIG_FILE": "~/.aws/config", "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials"}
_ENDPOINT = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")

_CREDENTIALS = {
    S3Store: "a URL takes credentials from AWS_ACCESS_KEY_ID, from AWS_PROFILE and ~/.aws (for "
    "SSO: aws sso login), or from the machine's role; an S3Store of your own reads ~/.aws only "
    "with credential_provider=obstore.auth.boto3.Boto3CredentialProvider()",
    GCSStore: "set GOOGLE_APPLICATION_CREDENTIALS, or give a GCSStore with "
    "credential_provider=obstore.auth.google.GoogleCredentialProvider()",
    AzureStore: "set AZURE_STORAGE_ACCOUNT_KEY, or AZURE_USE_AZURE_CLI=true after az login, or "
    "give an AzureStore with credential_provider=obstore.auth.azure.AzureCredentialProvider()",
}
# A client without credentials requests them from its machine, at one of these paths.
_NO_CREDENTIALS = re.compile("/latest/api/token|/computeMetadata/|/oauth2/token|ExpiredToken")
_WRONG_REGION = re.compile("configured region|AuthorizationHeaderMalformed|IllegalLocation")
_NO_BUCKET = re.compile("NoSuchBucket|ContainerNotFound")

Place = str | ObjectStore  # a URL, or a client

PIECE_BYTES = 8 << 20
CONFLICT_PAUSES_S = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2)
_MAX_PIECES = 10_000  # S3's limit per object
_WINDOW = 4  # pieces of one object in flight at a time

# obstore ends a request after 30 s even while its bytes flow, and all requests share one link. So
# large ones take turns, and get the time that a link of 0.12 MB/s needs. TCP still ends a
# connection whose peer has been silent for 30 s.
SMALL_BYTES = 256 << 10
IN_FLIGHT_BYTES = 64 << 20
TRANSFER_TIMEOUT = "10m"


# -- creating a client -----------------------------------------------------------------------------
# obstore reads only environment variables, so botocore is used to read the AWS profiles in ~/.aws,
# including SSO, roles and credential processes.


def create_client(url: str) -> ObjectStore:
    """Create a client without sending a request. Raises ValueError or obstore's errors."""
    if "://" not in url:
        raise ValueError(
            "this is not a URL. Give a URL such as s3://bucket/run7, or use a FolderStore for a "
            "folder"
        )
    if why := unexpanded(urlsplit(redacted_url(url)).netloc):
        raise ValueError(why)
    if url.startswith("file://~"):
        url = f"file://{os.path.expanduser(url.removeprefix('file://'))}"
    if not url.startswith(("s3://", "s3a://")):
        return from_url(url)
    options = _profile_options(urlsplit(url).netloc) if _has_profile() else {}
    endpoint = options.get("endpoint") or _variable(*_ENDPOINT)
    if endpoint.startswith("http://") and not _variable("AWS_ALLOW_HTTP"):
        options["client_options"] = {"allow_http": True}
    return S3Store.from_url(url, **options)


def without_bulk_delete(store: ObjectStore) -> ObjectStore:
    """Return a client that never uses bulk deletes, which some S3-compatible stores lack.

    By default, obstore deletes even a single S3 object with a bulk request.
    """
    return _with_config(store, disable_bulk_delete=True) if isinstance(store, S3Store) else store


def _with_config(store: ObjectStore, **changes: Any) -> ObjectStore:
    """Return a new client of a cloud store. It reads the environment again."""
    if not isinstance(store, S3Store | GCSStore | AzureStore):
        return store
    create: Callable[..., ObjectStore] = type(store)
    return create(
        prefix=store.prefix,
        # Passing a timeout in `client_options` would discard those that the environment sets.
        config={**store.config, **changes},
        client_options=store.client_options,
        retry_config=store.retry_config,
        credential_provider=store.credential_provider,
    )


def _variable(*names: str) -> str:
    """Return the first non-empty value of these environment variables, or ""."""
    return next(filter(None, map(os.environ.get, names)), "")


def _has_profile() -> bool:
    """Return whether an AWS profile is selected, or an AWS configuration file exists."""
    files = [os.path.expanduser(_variable(name) or default) for name, default in _FILES.items()]
    return bool(_variable("AWS_PROFILE", "AWS_DEFAULT_PROFILE")) or any(map(os.path.exists, files))


def _profile_options(bucket: str) -> dict[str, Any]:
    """Return the client options from the AWS profile that no environment variable overrides."""
    try:
        from botocore.exceptions import BotoCoreError
        from botocore.session import Session
    except ImportError:
        log.warning(
            "AWS profiles are not read without botocore: %s", install_command("object-store")
        )
        return {}
    session, has_keys = Session(), _variable("AWS_ACCESS_KEY_ID")
    try:
        profile = session.get_scoped_config()
    except BotoCoreError as error:
        if not has_keys:
            raise ValueError(f"{error}: check AWS_PROFILE and ~/.aws") from None
        log.warning("%s; ignoring the AWS profile and using the environment variables alone", error)
        return {}
    options: dict[str, Any] = {}
    if not has_keys:
        _warn_if_keys_are_quoted(profile)
        options["credential_provider"] = partial(_credentials, session)
    if profile.get("region") and not _variable("AWS_REGION", "AWS_DEFAULT_REGION"):
        options["region"] = profile["region"]
    services = session.full_config.get("services", {}).get(profile.get("services"), {})
    endpoint = (services.get("s3") or {}).get("endpoint_url") or profile.get("endpoint_url")
    if endpoint and not _variable(*_ENDPOINT):
        if (profile.get("s3") or {}).get("addressing_style") == "virtual":
            options["virtual_hosted_style_request"] = True
            endpoint = endpoint.rstrip("/").replace("://", f"://{bucket}.", 1)
        options["endpoint"] = endpoint
    for name in ("region", "endpoint"):
        if set(options.get(name, "")) & set(" \t\"'"):
            raise ValueError(
                f"the {name} of the AWS profile has quotes or a comment after it, which AWS's "
                "tools read as part of the value: remove them in ~/.aws/config"
            )
    return options


def _warn_if_keys_are_quoted(profile: dict[str, Any]) -> None:
    """Warn if a credential appears to include quotes or a trailing comment.

    This is not an error, because a service other than AWS may issue such a secret.
    """
    for name in ("aws_access_key_id", "aws_secret_access_key", "aws_session_token"):
        if re.search(r"""\A["']|\s[#;]""", str(profile.get(name, ""))):
            log.warning(
                "%s of the AWS profile has quotes or a comment after it, which AWS's tools read as "
                "part of the value: remove them in ~/.aws/credentials",
                name,
            )


def _credentials(session: Session) -> S3Credential:
    """Return botocore's current credentials in obstore's format, or raise LookupError."""
    found = session.get_credentials()
    if found is None:
        raise LookupError("no AWS credentials were found")
    keys = found.get_frozen_credentials()
    return {
        "access_key_id": keys.access_key,
        "secret_access_key": keys.secret_key,
        "token": keys.token,
        "expires_at": datetime.now(UTC) + _CREDENTIALS_LIFETIME,
    }


# -- converting obstore's errors to OSError --------------------------------------------------------
# obstore has exception classes for only a few statuses, so the rest are parsed from its messages.


def http_status(error: BaseException) -> int | None:
    """Return the HTTP status in the error's message, or None if there is none."""
    match = re.search("status code: ([0-9]{3})", str(error))
    return int(match[1]) if match else None


def is_unsupported(error: BaseException) -> bool:
    """Return whether the error means that the store does not support this kind of request."""
    return (
        isinstance(error, NotImplementedError)
        or http_status(error) in (405, 501)
        or "<Code>NotImplemented<" in str(error)
    )


def summarize_error(error: BaseException) -> str:
    """Summarize the error in one line.

    Only the code and message of an XML error are included, because the rest may echo a token.
    """
    text = str(error).partition("\n\nDebug source")[0]
    first = re.split(r"\n|<\?xml|<Error", text, maxsplit=1)[0].rstrip(": \ufeff")
    return redacted(": ".join([first, *re.findall("<(?:Code|Message)>([^<\n]+)", text)]))


def as_os_error(error: BaseException, store: ObjectStore, step: str, where: str) -> OSError:
    """Convert an obstore error to an OSError with advice.

    `step` names the failed operation, and `where` the object. The default errno is EREMOTEIO, which
    callers treat as a network failure and not as a damaged snapshot.
    """
    code, why = portable.REMOTE_IO_ERROR, summarize_error(error)
    if _NO_BUCKET.search(why):
        why += "; check the name of the bucket, or create it"
    elif _WRONG_REGION.search(why):
        why += "; set AWS_REGION to the region of the bucket (the default is us-east-1)"
    elif (
        isinstance(error, PermissionDeniedError | UnauthenticatedError)
        or http_status(error) in (401, 403)
        or _NO_CREDENTIALS.search(why)
    ):
        code = errno.EACCES
        why += "".join(f"; {how}" for kind, how in _CREDENTIALS.items() if isinstance(store, kind))
    elif isinstance(error, FileNotFoundError):
        code, why = errno.ENOENT, "no such object"
    return OSError(code, f"{step}: {why}", where)


# -- requests --------------------------------------------------------------------------------------


def _read_limited(client: ObjectStore, name: str, limit_bytes: int) -> bytes:
    """Read an object, but stop after exceeding `limit_bytes`, since it may not fit in memory.

    A truncated result is longer than the limit, so the code that uses it rejects it.
    """
    data = bytearray()
    for piece in obstore.get(client, name):
        data += piece
        if len(data) > limit_bytes:
            break
    return bytes(data)


@frozen
class Object:
    """One entry of a listing. `modified_s` is in seconds since the epoch."""

    size_bytes: int
    modified_s: float


class Bucket:
    """A bucket, or a prefix in one.

    `place` is a URL or a store from `obstore.store`. An unusable one raises ValueError.
    """

    def __init__(self, place: Place) -> None:
        if isinstance(place, str | os.PathLike):
            place = os.fspath(place).strip()
            if not place:
                raise ValueError("the bucket's URL is empty: is a variable unset?")
        self.place = place
        self.name = redacted_url(place) if isinstance(place, str) else repr(place)
        try:
            self._store = create_client(place) if isinstance(place, str) else place
            # Create these clients now, because the environment may name another store later.
            self._no_bulk = without_bulk_delete(self._store)
            self._transfers = self._store  # A user's own client keeps its timeouts.
            if isinstance(place, str):
                self._transfers = _with_config(self._store, timeout=TRANSFER_TIMEOUT)
        except (BaseError, ValueError) as error:
            why = f"cannot use {self.name} as a bucket: {summarize_error(error)}"
            raise ValueError(why) from None
        self._in_flight = ByteBudget(IN_FLIGHT_BYTES)

    @contextlib.contextmanager
    def _client_for(self, size_bytes: int) -> Iterator[ObjectStore]:
        """Wait until so many more bytes may be in flight, and yield the client that moves them."""
        if size_bytes <= SMALL_BYTES:
            yield self._store
            return
        with self._in_flight.taking(size_bytes):
            yield self._transfers

    @property
    def is_remote(self) -> bool:
        """Whether the store is neither a local folder nor in memory."""
        return not isinstance(self._store, LocalStore | MemoryStore)

    def replace(self, name: str, data: bytes) -> None:
        """Overwrite an object. If the store supports If-Match, a deleted one is not recreated."""
        with self._translating_errors("replace", name):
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
        with self._translating_errors("list", folder):
            found = obstore.list_with_delimiter(self._store, folder or None)
        files = [os.path.basename(entry["path"]) for entry in found["objects"]]
        return [os.path.basename(prefix) for prefix in found["common_prefixes"]], files

    def create(self, name: str, data: bytes) -> bool:
        """Create an object, or return False if it already exists with different content.

        After a conflict, the object is read, and the put is retried if there is none. S3 returns
        409 while another put is in flight, and that put may still succeed or fail (F9.3).
        """
        for pause_s in (0, *CONFLICT_PAUSES_S):
            time.sleep(pause_s)
            if self._put_if_absent(name, data):
                return True
            if (found := self.read(name)) is not None:
                return found == data  # It is ours if the put was retried after a lost response.
        why = (
            "cannot create this object while another put of it is in flight (409). Try again later"
        )
        raise OSError(errno.EBUSY, why, f"{self.name}/{name}")

    def check_conditions(self, name: str, data: bytes) -> None:
        """Test that the store refuses a create-only put of the existing object `name`.

        Raises OSError if the put is accepted. `data` must be the object's current content, so that
        an overwrite does no harm (F9.7).
        """
        if self._put_if_absent(name, data):
            raise self._conditions_error("it accepted a second create-only put of the same object")

    def _put_if_absent(self, name: str, data: bytes, *, retry: bool = True) -> bool:
        """Send a create-only put, and return False if the store reports a conflict."""
        with self._translating_errors("create", name):
            try:
                with self._client_for(len(data)) as client:
                    obstore.put(client, name, data, mode="create")
            except (AlreadyExistsError, PreconditionError):
                return False
            except (GenericError, NotImplementedError) as error:
                if is_unsupported(error):
                    raise self._conditions_error(summarize_error(error)) from None
                if http_status(error) or not retry:
                    raise
                # obstore does not repeat a conditional put after a reset or a timeout.
                return self._put_if_absent(name, data, retry=False)
        return True

    def _conditions_error(self, evidence: str) -> OSError:
        """Return the error for a store that does not honour conditional puts."""
        why = (
            f"this store does not honour conditional puts (If-None-Match), on which the safety of "
            f"snapshots rests: {evidence}; upgrade it, move the prefix to a store that does, or "
            f"use a FolderStore"
        )
        return OSError(errno.EOPNOTSUPP, why, self.name)

    def has(self, name: str) -> bool:
        """Return whether an object is known to exist."""
        # S3 returns 403 for a missing object if the caller may not list the whole bucket.
        try:
            with self._translating_errors("look up", name):
                obstore.head(self._store, name)
        except (FileNotFoundError, PermissionError):
            return False
        return True

    def read(self, name: str) -> bytes | None:
        """Return an object's content, or None if it does not exist.

        Reading stops once the content exceeds the size limit of a manifest.
        """
        try:
            with self._translating_errors("read", name):
                return _read_limited(self._store, name, LIMIT_BYTES)
        except FileNotFoundError:
            return None
        except PermissionError:
            # S3 returns 403 for a missing object if the caller may not list the whole bucket.
            folder, _, last = name.rpartition("/")
            with contextlib.suppress(OSError):
                if last not in self.names(folder):
                    return None
            raise

    def names(self, folder: str) -> dict[str, Object]:
        """Return all objects below `folder`, by relative name."""
        with self._translating_errors("list", folder):
            return {
                entry["path"].removeprefix(f"{folder}/"): Object(
                    entry["size"], entry["last_modified"].timestamp()
                )
                for chunk in obstore.list(self._store, folder)
                for entry in chunk
            }

    def upload(self, name: str, size_bytes: int, content: Iterator[bytes]) -> None:
        """Upload an object atomically. An error from `content` aborts the upload and is raised."""
        with self._translating_errors("upload", name):
            if size_bytes <= PIECE_BYTES:  # One request, where a multipart upload takes three.
                data = b"".join(content)
                try:
                    with self._client_for(size_bytes) as client:
                        obstore.put(client, name, data)
                except AlreadyExistsError:  # 409 means that an earlier try is still in flight.
                    if not self.create(name, data):
                        raise
                return
            piece = max(PIECE_BYTES, -(-size_bytes // _MAX_PIECES))
            with self._client_for(min(size_bytes, piece * _WINDOW)) as client:
                obstore.put(client, name, content, chunk_size=piece, max_concurrency=_WINDOW)

    def download(self, name: str, size_bytes: int) -> Iterator[bytes]:
        """Yield an object's content, fetching pieces in parallel. Raises FileNotFoundError."""
        with self._translating_errors("download", name):
            if size_bytes <= PIECE_BYTES:
                with self._client_for(size_bytes) as client:
                    content = _read_limited(client, name, size_bytes)
                yield content
                return
            pieces = [
                partial(self.read_range, name, begin, min(begin + PIECE_BYTES, size_bytes))
                for begin in range(0, size_bytes, PIECE_BYTES)
            ]
            for first in range(0, len(pieces), _WINDOW):
                yield from run_parallel(pieces[first : first + _WINDOW])

    def read_range(self, name: str, begin: int, end: int) -> bytes:
        """Return a range of an object. Raises FileNotFoundError."""
        with self._translating_errors("download", name), self._client_for(end - begin) as client:
            return bytes(obstore.get_range(client, name, start=begin, end=end))

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring missing ones.

        If deletions fail, the OSError says how many objects may remain.
        """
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
                with (
                    contextlib.suppress(FileNotFoundError),
                    self._translating_errors("delete", name),
                ):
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
    def _translating_errors(self, what: str, name: str) -> Iterator[None]:
        """Convert obstore's errors to an OSError that names the step and the object.

        The cause is suppressed, because it quotes the whole response, which may echo a token.
        """
        try:
            yield
        except (BaseError, FileNotFoundError) as error:
            if isinstance(error, OSError) and error.errno is not None:  # from a local file
                raise
            raise as_os_error(error, self._store, what, f"{self.name}/{name}") from None
