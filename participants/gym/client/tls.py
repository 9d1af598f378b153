"""TLS of a process (W33): its certificate, and the authorities that it trusts, by two variables.

Certificates are renewed while a job goes on: changed files are read with the next connection.
"""

from __future__ import annotations

import functools
import os
import re
import ssl

import httpx

from quiesce.fsm.ports.logs import logger

log = logger("quiesce.gym")

CERT, CA = "QUIESCE_TLS_CERT_FILE", "QUIESCE_TLS_CA_FILE"
# What to do, by a part of what OpenSSL says.
_ADVICE = {
    "wrong version number": "this server speaks http: write http:// in its URL",
    "record layer failure": "this server speaks http: write http:// in its URL",
    "certificate has expired": "renew it",
    "not valid for": "call the server by a name that is in its certificate",
    "issuer certificate": f"name the authority that signed it in {CA}",
    "self-signed certificate": f"name the authority that signed it in {CA}",
}
_NOISE = re.compile(r"\[SSL: \w+\] |\.? \(_ssl\.c:\d+\)")
# After a failed handshake servers close the connection, and some say nothing before.
_CLOSED = httpx.NetworkError | httpx.RemoteProtocolError


def for_calls() -> ssl.SSLContext:
    """Shared: making one takes longer than a request. Raises ValueError for a wrong file."""
    return _files(False, *_named()).context()


def check() -> None:
    """Raises ValueError if this process was given a wrong file."""
    if any(_named()):
        for_calls()


def for_servers() -> ssl.SSLContext | None:
    """None: this process has no certificate. Raises ValueError for a wrong file."""
    cert, ca = _named()
    if cert is None:
        return None
    files = _files(True, cert, ca)
    first = files.context()

    def take_newest(connection: ssl.SSLObject, _name: str | None, _first: ssl.SSLContext) -> None:
        connection.context = files.context()

    first.sni_callback = take_newest  # also for callers that send no name
    return first


def explain(error: httpx.TransportError, scheme: str, *, answered: bool) -> None:
    """Add to an error what to do. answered: the server has answered before, so that http or https
    is not the trouble."""
    said = _NOISE.sub("", str(error))
    if advice := _advice(said):
        error.args = (f"{said}: {advice}",)
    elif isinstance(error, _CLOSED) and not (answered or isinstance(error, httpx.ConnectError)):
        why = "it has died, or it speaks https. In that case, write https:// in its URL"
        if scheme == "https":
            why = f"it may ask for a certificate, and not have believed ours: see {CERT}"
        error.args = (f"the server closed the connection without an answer: {why}",)


def is_to_blame(error: httpx.RequestError) -> bool:
    """Does the server run, and only its TLS does not fit?"""
    return bool(_advice(str(error)))


def _advice(said: str) -> str:
    return next((advice for sign, advice in _ADVICE.items() if sign in said), "")


class _Files:
    """A context that is made again when its files have changed. While they are being written, the
    last one is still good."""

    def __init__(self, serves: bool, cert: str | None, ca: str | None) -> None:
        self._serves, self._cert, self._ca = serves, cert, ca
        self._made: ssl.SSLContext | None = None
        self._read: object = None

    def context(self) -> ssl.SSLContext:
        found = _state(self._cert), _state(self._ca)
        if self._made is None or found != self._read:
            self._read = found
            try:
                self._made = _context(self._serves, self._cert, self._ca)
            except ValueError as error:
                if self._made is None:
                    raise
                log.warning("%s; until then the one that was there before is used", error)
        return self._made


_files = functools.cache(_Files)


def _state(path: str | None) -> tuple[int, ...]:
    """Changes when the file does."""
    try:
        found = os.stat(path or "")
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_mtime_ns


def _named() -> tuple[str | None, str | None]:
    cert, ca = (os.path.expanduser(os.environ.get(name, "")) for name in (CERT, CA))
    return cert or None, ca or None


def _context(serves: bool, cert: str | None, ca: str | None) -> ssl.SSLContext:
    if serves:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        if ca is not None:
            context.verify_mode = ssl.CERT_REQUIRED
    else:
        context = httpx.create_ssl_context()
    load_cert = functools.partial(context.load_cert_chain, password="")  # or it asks the terminal
    for name, path, load, what in (
        (CERT, cert, load_cert, "a certificate and its private key, not encrypted"),
        (CA, ca, context.load_verify_locations, "certificates of authorities"),
    ):
        try:
            if path is not None:
                load(path)
        except OSError as error:
            why = f"{error.strerror}: name a PEM file with {what} (UTF-8, with LF or CRLF)"
            raise ValueError(f"{name}={path}: {why}") from None
    return context
