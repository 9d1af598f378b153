"""A process's TLS certificate and trusted authorities, from two environment variables (W33).

Certificates may be renewed while a job runs, so changed files are reloaded for the next connection.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import ssl

import httpx

from quiesce.util.logs import logger

log = logger("quiesce.gym")

CERT, CA = "QUIESCE_TLS_CERT_FILE", "QUIESCE_TLS_CA_FILE"
SYSTEM_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine and Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora and RHEL
    "/etc/ssl/ca-bundle.pem",  # SUSE
)
# Advice for the user, by a substring of OpenSSL's error message.
_ADVICE = {
    "wrong version number": "this server speaks http: write http:// in its URL",
    "record layer failure": "this server speaks http: write http:// in its URL",
    "certificate has expired": "renew it",
    "not valid for": "call the server by a name that is in its certificate",
    "issuer certificate": f"name the authority that signed it in {CA}",
    "self-signed certificate": f"name the authority that signed it in {CA}",
}
_NOISE = re.compile(r"\[SSL: \w+\] |\.? \(_ssl\.c:\d+\)")
# After a failed handshake, some servers close the connection without sending an alert.
_CLOSED = httpx.NetworkError | httpx.RemoteProtocolError


def client_context() -> ssl.SSLContext:
    """Return the client context. Raises ValueError for an invalid file.

    The context is shared, because creating one takes longer than a request.
    """
    return _files(False, *_paths()).context()


def check() -> None:
    """Raise ValueError if this process was given an invalid TLS file."""
    if any(_paths()):
        client_context()


def server_context() -> ssl.SSLContext | None:
    """Return the server context, or None if this process has no certificate.

    Raises ValueError for an invalid file.
    """
    cert, ca = _paths()
    if cert is None:
        return None
    files = _files(True, cert, ca)
    first = files.context()

    def take_newest(connection: ssl.SSLObject, _name: str | None, _first: ssl.SSLContext) -> None:
        """Switch a new connection to the current certificate, in case its file has changed."""
        connection.context = files.context()

    first.sni_callback = take_newest  # also called for clients that send no server name
    return first


def explain(error: httpx.TransportError, scheme: str, *, has_responded: bool) -> None:
    """Add advice to an error that TLS may have caused.

    Args:
        has_responded: Whether the server has responded before, which rules out a wrong URL scheme.
    """
    text = _NOISE.sub("", str(error))
    if advice := _advice(text):
        error.args = (f"{text}: {advice}",)
    elif isinstance(error, _CLOSED) and not (
        has_responded or isinstance(error, httpx.ConnectError)
    ):
        why = "It has died, or it uses TLS. In that case, write https:// in its URL"
        if scheme == "https":
            why = f"It may require a client certificate, and not trust ours. Check {CERT}"
        error.args = (f"the server closed the connection without a response. {why}",)


def is_tls_error(error: httpx.RequestError) -> bool:
    """Return whether the error is a TLS mismatch, which shows that the server is running."""
    return bool(_advice(str(error)))


def _advice(text: str) -> str:
    """Return advice for a known TLS error message, or "" for any other."""
    return next((advice for sign, advice in _ADVICE.items() if sign in text), "")


class _ReloadingContext:
    """An SSL context that is rebuilt when its files change.

    While the files are invalid, as they are during a write, the previous context stays in use.
    """

    def __init__(self, is_server: bool, cert: str | None, ca: str | None) -> None:
        self._is_server, self._cert, self._ca = is_server, cert, ca
        self._context: ssl.SSLContext | None = None
        self._file_states: object = None

    def context(self) -> ssl.SSLContext:
        """Return the SSL context, reloaded if its files have changed and are still valid."""
        found = _state(self._cert), _state(self._ca)
        if self._context is None or found != self._file_states:
            self._file_states = found
            try:
                self._context = _build_context(self._is_server, self._cert, self._ca)
            except ValueError as error:
                if self._context is None:
                    raise
                log.warning(
                    "%s. The previous certificates stay in use until the file is valid.", error
                )
        return self._context


_files = functools.cache(_ReloadingContext)


def _state(path: str | None) -> tuple[int, ...]:
    """Return a value that changes whenever the file does."""
    try:
        found = os.stat(path or "")
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_mtime_ns


def _paths() -> tuple[str | None, str | None]:
    """Return the paths of the certificate and the authorities, from the environment."""
    cert, ca = (os.path.expanduser(os.environ.get(name, "")) for name in (CERT, CA))
    return cert or None, ca or None


def _trust_system_store(context: ssl.SSLContext) -> None:
    """Add the system's authorities. A Python with its own OpenSSL may not know where they are."""
    paths = ssl.get_default_verify_paths()
    context.load_verify_locations(capath=paths.openssl_capath)
    for bundle in set(map(os.path.realpath, (paths.openssl_cafile, *SYSTEM_BUNDLES))):
        with contextlib.suppress(OSError):
            context.load_verify_locations(bundle)


def _build_context(is_server: bool, cert: str | None, ca: str | None) -> ssl.SSLContext:
    """Build a server or client SSL context from these PEM files, or raise ValueError."""
    if is_server:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        if ca is not None:
            context.verify_mode = ssl.CERT_REQUIRED
    else:
        context = httpx.create_ssl_context()
        if not (os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR")):
            _trust_system_store(context)
    # Without a password, OpenSSL would prompt for one on the terminal.
    load_cert = functools.partial(context.load_cert_chain, password="")
    for name, path, load, what in (
        (CERT, cert, load_cert, "a certificate and its private key, not encrypted"),
        (CA, ca, context.load_verify_locations, "certificates of authorities"),
    ):
        try:
            if path is not None:
                load(path)
        except OSError as error:
            why = f"{error.strerror}. Name a PEM file with {what} (UTF-8, with LF or CRLF)"
            raise ValueError(f"{name}={path}: {why}") from None
    return context
