"""Encodes a finished run as one line of JSON, as docs/reference/results.md describes.

Each call's prompt repeats the token ids of the previous call, in its capture row and often in its
response. They are stored once, because a line would otherwise grow quadratically with the turns.

A line's figures are plain, so that a search can read them alone. Its details are compressed.
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
import re
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, count
from typing import Any, Literal, NamedTuple

import msgspec
from attrs import evolve

from quiesce.participants.data_plane import encoding
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import PROMPT, pack_row, unpack_row
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, Row
from quiesce.participants.data_plane.row_index import LoggedRow
from quiesce.participants.data_plane.tokens import Chunk, PrefixTree, TokenSpans
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.histories.found import (
    VERSION_COLUMNS,
    Head,
    StoredHistory,
    generated,
    versions_in,
)
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.participants.histories.images import filled_rows, with_images
from quiesce.participants.histories.live import existing_rows
from quiesce.storage.format.manifest import normalized
from quiesce.storage.journal.blobs import ReadBlob, resolved_pieces
from quiesce.storage.journal.deltas import Patch, Patcher
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.records import decode_journal, encode_journal
from quiesce.storage.upgrade import upgraded
from quiesce.util import jsontext

if sys.version_info >= (3, 14):
    try:
        from compression import zstd
    except ModuleNotFoundError as error:  # No extra of quiesce provides it.
        raise ImportError(
            "This Python was built without zstd, which the archive of rollouts needs. Use another "
            "build, or install libzstd's headers and build it again."
        ) from error
else:
    from backports import zstd

VERSION = 3
_COMPRESSION_LEVEL = 1  # Level 3 saves 3% more, and takes up to twice as long.
_IN_REPLY = re.compile(rf'("{PROMPT}": ?\[)([0-9, ]*)\]')
# This matches the start of a line that needs no conversion, which is all that a search parses.
_HEAD = re.compile(
    rb'\{"version":[23],"rollout_id":"([^"\\]+)","incarnation":(\d{1,18}),"run":(\d{1,18}),'
)
_CHECKSUM = re.compile(rb',"crc32":"([0-9a-f]{8})"\}\s*\Z')
_SIGNATURE = re.compile(rb',"signature":"([0-9a-f]{64})","crc32":"[0-9a-f]{8}"\}\n')
_SIGNATURE_BYTES = 100  # from its comma to the end of the line
# How much of a line to parse. Each depth includes the previous ones.
Depth = Literal["figures", "journal", "rows"]


class StoredRow(msgspec.Struct):
    """The token row of one model call, as the archive and the row log store it."""

    key: str
    columns: dict[str, Any]
    packed: dict[str, Any] = {}

    def version_columns(self) -> Row:
        """Return what `versions_in` needs, without decoding any tokens."""
        packed = {name: self.packed[name] for name in VERSION_COLUMNS if name in self.packed}
        return self.columns | encoding.decode_columns(packed, {})


class _Figures(msgspec.Struct):
    """The summary fields of an archived rollout."""

    rollout_id: str
    incarnation: int
    run: int
    agent: str | None
    prompt: int | None
    turns: int | None
    tokens: int | None
    error: str | None
    result: Any
    traceback: str = ""
    compressed: bytes | None = None  # the details, unless they are members of the line


class _Calls(msgspec.Struct):
    """The recorded calls of an archived rollout."""

    journal: dict[str, Any] | None
    reply_prompts: list[Patch]
    sessions: dict[str, dict[str, Any]] = {}
    rows: list[StoredRow] = []


class _CallsWithRows(_Calls):
    """The same with the token ids that the rows refer to."""

    chunks: list[Any] = []


class PlainLine(NamedTuple):
    """The two JSON objects that make up a line, before `pieces_to_store` joins them."""

    figures: bytes
    details: bytes


def encode_line(history: History, incarnation: int) -> PlainLine:
    """Encode a finished rollout's history for an archive file.

    Raises TypeError or ValueError if JSON cannot hold a value.
    """
    journal = None if history.journal == NO_JOURNAL else encode_journal(history.journal)
    captured = generated(*history.rows.values())
    turns = None if journal is None else history.turns
    count = captured
    if not captured and journal is not None:
        from quiesce.participants.histories.conversation import tokens  # It is slow to import.

        count = tokens(history)["generated"]
    details = {
        "journal": journal,
        "reply_prompts": [] if journal is None else _take_prompts(journal),
        **_encode_rows(history.rows, was_resumed=bool(history.journal.resumptions)),
        # A server can rebuild a session from its calls. A local session exists only here.
        **({"sessions": history.sessions} if history.journal.kind == "local" else {}),
    }
    return PlainLine(_json(_figures(history, incarnation, turns, count)), _json(details))


def _json(record: dict[str, Any]) -> bytes:
    return json.dumps(record, separators=(",", ":")).encode()


def pieces_to_store(
    line: PlainLine, read: ReadBlob | None = None, root_key: bytes | None = None
) -> Iterator[bytes]:
    """Yield a line with the blobs that it refers to, and with a signature if there is a key.

    The line may be far larger than the memory that this takes.
    """
    details = [line.details] if read is None else resolved_pieces(line.details, read)
    signer = None if root_key is None else _signer(root_key)
    checksum = 0
    for piece in chain([line.figures[:-1], b',"compressed":"'], _compressed(details), [b'"']):
        checksum = zlib.crc32(piece, checksum)
        if signer is not None:
            signer.update(piece)
        yield piece
    signature = b"" if signer is None else b',"signature":"%b"' % signer.hexdigest().encode()
    yield b'%b,"crc32":"%08x"}\n' % (signature, zlib.crc32(signature, checksum))


def _compressed(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield one Zstandard frame with these pieces, in base64."""
    compressor = zstd.ZstdCompressor(_COMPRESSION_LEVEL)
    pending = b""
    for piece in pieces:
        pending += compressor.compress(piece)
        unpadded_bytes = len(pending) - len(pending) % 3
        yield base64.b64encode(pending[:unpadded_bytes])
        pending = pending[unpadded_bytes:]
    yield base64.b64encode(pending + compressor.flush())


def is_signed(line: bytes, root_key: bytes) -> bool:
    """Return whether this key has signed the line."""
    found = _SIGNATURE.fullmatch(line[-_SIGNATURE_BYTES:])
    signer = _signer(root_key)
    signer.update(line[:-_SIGNATURE_BYTES])
    return found is not None and hmac.compare_digest(found[1], signer.hexdigest().encode())


def _signer(root_key: bytes) -> hmac.HMAC:
    return hmac.new(hmac.digest(normalized(root_key), b"archive", "sha256"), digestmod="sha256")


def _check(line: bytes) -> None:
    found = _CHECKSUM.search(line, max(0, line.rfind(b",")))
    if found and int(found[1], 16) != zlib.crc32(line[: found.start()]):
        raise ValueError("it is damaged. If you have edited it, remove its key 'crc32'")


def _figures(
    history: History, incarnation: int, turns: int | None, generated_tokens: int | None
) -> dict[str, Any]:
    return {
        "version": VERSION,
        **Head(history.rollout_id, incarnation, history.run)._asdict(),
        "agent": history.agent,
        "prompt": history.prompt,
        "turns": turns,
        "tokens": generated_tokens,
        "error": history.error,
        "result": history.result,
        **({"traceback": history.traceback} if history.traceback else {}),
    }


async def line_encoder(
    plane: DataPlane, reply: RunReply, incarnation: int, prompt: int | None, agent: str
) -> Callable[[], PlainLine]:
    """Return a blocking function that gives a run's line, even after its rows are deleted.

    Where it can, it splices the journal and the lines of the row log without decoding them.
    """
    journal = reply.journal
    # A fork's turns must be counted in its journal, and repeated prompt ids taken out.
    if (
        isinstance(plane, LogDataPlane)
        and journal
        and not (reply.images or journal.keys() & {"forks", "resumptions"})
        and not any(_replies(journal))
    ):
        with contextlib.suppress(KeyError):
            calls = await plane.find(CAPTURE, reply.rows)
            if captured := sum(call.summary.tokens for call in calls):
                history = History.of_reply(evolve(reply, journal=None), prompt=prompt, agent=agent)
                figures = _figures(history, incarnation, reply.turns, captured)
                return partial(_spliced_line, figures, journal, plane, calls)
    rows = filled_rows(await existing_rows(plane, reply.rows), reply.images)
    history = History.of_reply(reply, prompt=prompt, agent=agent, rows=rows)
    return partial(encode_line, history, incarnation)


def _spliced_line(
    figures: dict[str, Any], journal: dict[str, Any], plane: LogDataPlane, calls: list[LoggedRow]
) -> PlainLine:
    members = _ascii_json(journal), *plane.encoded(calls)
    details = b'{"journal":%b,"reply_prompts":[],"rows":%b,"chunks":%b}' % members
    return PlainLine(_ascii_json(figures), details)


def _ascii_json(record: dict[str, Any]) -> bytes:
    """Encode parsed JSON. msgspec is much faster than `json`, but cannot escape to ASCII."""
    with contextlib.suppress(UnicodeEncodeError):
        if (data := msgspec.json.encode(record)).isascii():
            return data
    return _json(record)


def decode_head(line: bytes) -> Head:
    """Read only the fields that identify the run from an archive file's JSON line.

    Raises ValueError if the line is invalid.
    """
    if found := _HEAD.match(line):
        return Head(found[1].decode(), int(found[2]), int(found[3]))
    parsed = _decoded(line, _Figures)
    return Head(parsed.rollout_id, parsed.incarnation, parsed.run)


def decode_line(line: bytes, source: str, depth: Depth) -> StoredHistory:
    """Parse one JSON line of the archive file `source` into a rollout's history.

    `depth` says whether to read its recorded calls and token rows too. Raises ValueError if the
    line is invalid.
    """
    _check(line)
    parsed = _decoded(line, _Figures)
    calls = None
    if depth != "figures":
        calls = _details(line, parsed, _CallsWithRows if depth == "rows" else _Calls)
    journal = NO_JOURNAL if calls is None else _journal(calls)
    history = History(
        rollout_id=parsed.rollout_id, run=parsed.run, prompt=parsed.prompt, agent=parsed.agent,
        journal=journal, finished=True, result=parsed.result, error=parsed.error,
        traceback=parsed.traceback, sessions={} if calls is None else calls.sessions,
        rows=dict(_decode_rows(calls)) if isinstance(calls, _CallsWithRows) else {},
    )  # fmt: skip
    return StoredHistory(
        history=with_images(history), state="finished", source=source,
        incarnation=parsed.incarnation, kind=journal.kind,
        turns=parsed.turns, tokens=parsed.tokens,
        versions=versions_in(row.version_columns() for row in calls.rows) if calls else (),
    )  # fmt: skip


def _details(line: bytes, figures: _Figures, kind: type[_Calls]) -> _Calls:
    if figures.compressed is None:
        return _decoded(line, kind)
    try:
        data = zstd.decompress(figures.compressed)
    except zstd.ZstdError as error:
        raise ValueError(f"its compressed part is damaged: {error}") from None
    with contextlib.suppress(ValueError):  # `_decoded` says what only `jsontext` can parse.
        return msgspec.json.decode(data, type=kind)
    return msgspec.convert(jsontext.loads(data), kind)


def _decoded[T](line: bytes, kind: type[T]) -> T:
    """Parse an archive file's JSON line as `kind`. Raises ValueError if invalid or too new."""
    if _HEAD.match(line):
        with contextlib.suppress(ValueError):  # msgspec rejects -Infinity and lone surrogates
            return msgspec.json.decode(line, type=kind)  # it skips what `kind` does not have
    record = upgraded("archived rollout", jsontext.loads(line))
    if not isinstance(record, dict) or "version" not in record:
        raise ValueError(
            "the line is not an archived rollout, which is a JSON object with a 'version' key"
        )
    if (version := record["version"]) != VERSION:
        raise ValueError(f"it has version {version!r:.20}, and this release reads up to {VERSION}")
    return msgspec.convert(record, kind)


def _replies(journal: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the responses of the journal's model calls that contain a prompt's token ids."""
    for entry in journal["entries"]:
        if entry.get("call") and PROMPT in (entry.get("outcome") or {}).get("body", ""):
            yield entry["outcome"]


def _take_prompts(journal: dict[str, Any]) -> list[Patch]:
    """Remove the prompt token ids from the recorded responses in place, to save space.

    Returns:
        Each removed prompt, as a delta to earlier prompts.
    """
    prompts, patches = Patcher(), list[Patch]()

    def taken(found: re.Match[str]) -> str:
        """Store the matched prompt ids as a patch, and return an empty list in their place."""
        patches.append(prompts.patch(len(patches) + 1, found[2]))
        return f"{found[1]}]"

    for reply in _replies(journal):
        reply["body"] = _IN_REPLY.sub(taken, reply["body"])
    return patches


def _journal(parsed: _Calls) -> Record:
    """Rebuild an archived rollout's recorded calls, with the prompt ids back in the responses."""
    if parsed.journal is None:
        return NO_JOURNAL
    prompts = map(Patcher().text, count(1), parsed.reply_prompts)
    try:
        for reply in _replies(parsed.journal):
            reply["body"] = _IN_REPLY.sub(lambda at: f"{at[1]}{next(prompts)}]", reply["body"])
    except (KeyError, TypeError, AttributeError, StopIteration) as error:
        raise ValueError(f"its journal is damaged: {error!r}") from None
    return decode_journal(parsed.journal)


def _encode_rows(rows: Mapping[str, Row], *, was_resumed: bool) -> dict[str, Any]:
    """Encode a rollout's per-call token rows for an archive, storing shared prefixes once."""
    tree, chunks, records = PrefixTree(), dict[str, Chunk](), []
    for key, row in rows.items():
        # A new policy server logs a prompt in full, so its chunks repeat the earlier ones.
        columns, packed = encoding.split_row(pack_row(_unshared(row) if was_resumed else row, tree))
        encoding.collect_chunks(packed, chunks)
        records.append({"key": key, "columns": columns, "packed": encoding.encode_columns(packed)})
    return {"rows": records, "chunks": list(map(encoding.encode_chunk, chunks.values()))}


def _unshared(row: Row) -> Row:
    """Return the row with arrays in place of its references to chunks."""
    return {name: it.toarray() if type(it) is TokenSpans else it for name, it in row.items()}


def _decode_rows(parsed: _CallsWithRows) -> Iterator[tuple[str, Row]]:
    """Yield the key and the token row of each model call of an archived rollout."""
    chunks = encoding.decode_chunks(parsed.chunks)
    for row in parsed.rows:
        yield row.key, row.columns | unpack_row(encoding.decode_columns(row.packed, chunks))
