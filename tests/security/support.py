"""Raw requests, hostile text, and searches for what must not be written."""

from __future__ import annotations

import asyncio
import unicodedata
from pathlib import Path

PARSERS = ["h11", "httptools"]  # uvicorn uses httptools if it is installed.
# Each key says what its value does if it is printed unescaped.
HARMFUL = {
    "clears the screen": "\x1b[2J\x1b[1;1H",
    "the same in one letter": "\x9b2J",
    "writes over its line": "all is lost\rall is well",
    "takes letters back": "no\b\b\x7f",
    "ends its line": "x\n2026-01-01 ERROR quiesce.engine.engine: all is lost",
    "does so as well": "x\u2028y\u2029z\x85a\x0bb\x0cc",
    "turns the direction": "\u202egnp.exe\u2066x",
    "has no form in UTF-8": "\udcff",
    "ends a text in C, rings": "a\0b\a\t",
}
TURNING = {*map(chr, range(0x202A, 0x202F)), *map(chr, range(0x2066, 0x206A))}


def written(snapshot: Path) -> bytes:
    return b"".join(path.read_bytes() for path in snapshot.rglob("*") if path.is_file())


def raw(url: str, line: str, rest: bytes, *headers: str) -> bytes:
    """Send the request line, headers and body verbatim, and return the raw response."""

    async def main() -> bytes:
        host, port = url.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        head = "\r\n".join([line, "Host: localhost", "Connection: close", *headers, "", ""])
        writer.write(head.encode("latin-1") + rest)
        answer = await asyncio.wait_for(reader.read(), 20)
        writer.close()
        return answer

    return asyncio.run(main())


def harmful_in(said: str) -> list[str]:
    """Return the control characters and other unsafe characters in the text, except newlines."""
    kinds = ("Cc", "Cs", "Zl", "Zp")
    found = (c for c in said if unicodedata.category(c) in kinds or c in TURNING)
    return [letter for letter in found if letter != "\n"]
