"""Creates the obstore client for a URL.

obstore reads only environment variables, so botocore is used to read the AWS profiles in ~/.aws,
including SSO, roles and credential processes (F9.9).
"""

from __future__ import annotations

import os
import re
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from obstore.store import ObjectStore, S3Store, from_url

from quiesce.fsm.ports.extras import install_command
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.secrets import redacted_url
from quiesce.storage.disk.paths import unexpanded

if TYPE_CHECKING:
    from botocore.session import Session
    from obstore.store import S3Credential

log = logger("quiesce.storage")

# botocore renews credentials at least ten minutes before they expire, and obstore requests new ones
# five minutes before the expiry given here. obstore's Boto3CredentialProvider would cache them for
# 25 minutes, which is too long.
_CREDENTIALS_LAST = timedelta(minutes=6)
_FILES = {"AWS_CONFIG_FILE": "~/.aws/config", "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials"}
_ENDPOINT = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")


def client_of(url: str) -> ObjectStore:
    """Create a client without sending a request. Raises ValueError or obstore's errors."""
    if "://" not in url:
        raise ValueError("give a URL such as s3://bucket/run7; a folder needs a FolderStore")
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
    if not isinstance(store, S3Store):
        return store
    return S3Store(
        prefix=store.prefix,
        config={**store.config, "disable_bulk_delete": True},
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
        log.warning("%s; using the environment variables alone", error)
        return {}
    options: dict[str, Any] = {}
    if not has_keys:
        _warn_of_decorated_keys(profile)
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


def _warn_of_decorated_keys(profile: dict[str, Any]) -> None:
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
        raise LookupError("no credentials were found")
    keys = found.get_frozen_credentials()
    return {
        "access_key_id": keys.access_key,
        "secret_access_key": keys.secret_key,
        "token": keys.token,
        "expires_at": datetime.now(UTC) + _CREDENTIALS_LAST,
    }
