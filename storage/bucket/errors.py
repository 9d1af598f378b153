"""Converts obstore's errors to OSError, with the store's response and advice for the user.

obstore has exception classes for only a few statuses, so the rest are parsed from its messages.
"""

from __future__ import annotations

import errno
import re

from obstore.exceptions import PermissionDeniedError, UnauthenticatedError
from obstore.store import AzureStore, GCSStore, ObjectStore, S3Store

from quiesce.fsm.ports.secrets import redacted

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


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status in the error's message, or None if there is none."""
    match = re.search("status code: ([0-9]{3})", str(error))
    return int(match[1]) if match else None


def is_unsupported(error: BaseException) -> bool:
    """Return whether the error means that the store does not support this kind of request."""
    return (
        isinstance(error, NotImplementedError)
        or status_of(error) in (405, 501)
        or "<Code>NotImplemented<" in str(error)
    )


def summary(error: BaseException) -> str:
    """Summarize the error in one line.

    Only the code and message of an XML error are included, because the rest may echo a token.
    """
    text = str(error).partition("\n\nDebug source")[0]
    first = re.split(r"\n|<\?xml|<Error", text, maxsplit=1)[0].rstrip(": \ufeff")
    return redacted(": ".join([first, *re.findall("<(?:Code|Message)>([^<\n]+)", text)]))


def as_os_error(error: BaseException, store: ObjectStore, step: str, where: str) -> OSError:
    """Convert an obstore error to an OSError with advice.

    The default errno, EREMOTEIO, blames the network and so never rejects a snapshot (F3.5).
    """
    code, why = errno.EREMOTEIO, summary(error)
    if _NO_BUCKET.search(why):
        why += "; check the name of the bucket, or create it"
    elif _WRONG_REGION.search(why):
        why += "; set AWS_REGION to the region of the bucket (the default is us-east-1)"
    elif (
        isinstance(error, PermissionDeniedError | UnauthenticatedError)
        or status_of(error) in (401, 403)
        or _NO_CREDENTIALS.search(why)
    ):
        code = errno.EACCES
        why += "".join(f"; {how}" for kind, how in _CREDENTIALS.items() if isinstance(store, kind))
    elif isinstance(error, FileNotFoundError):
        code, why = errno.ENOENT, "no such object"
    return OSError(code, f"{step}: {why}", where)
