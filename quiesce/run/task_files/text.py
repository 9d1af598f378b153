"""Open a task file and decode its text."""

from __future__ import annotations

import codecs
import gzip
import io
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, TextIO, cast

import msgspec

from quiesce.run.task_files.task import MAX_RECORD_SIZE, OversizedRecord, ReadError, Task, excerpt

BINARY_FORMATS = {
    "parquet": re.compile(rb"PAR1[\x00-\x08\x0e-\x1f]|PARE[^ -~\t\r\n]"),
    "arrow": re.compile(rb"ARROW1\x00|\xff\xff\xff\xff"),
    "xlsx": re.compile(rb"PK\x03\x04"),
}
_GZIP_MAGIC = b"\x1f\x8b"
_CONVERT = "Convert it to JSONL, CSV or Parquet."
_UNSUPPORTED = {
    rb"\xd0\xcf\x11\xe0": (
        "an Excel workbook in the old format or with a password, or another Office document. "
        "Save it as .xlsx, without a password."
    ),
    rb"BZh\d1AY|\xfd7zXZ|\x28\xb5\x2f\xfd|7z\xbc\xaf|\x04\x22\x4d\x18|Rar!\x1a": (
        "compressed with something other than gzip. Decompress it."
    ),
    rb"\x1f\x8b": "compressed twice. Decompress it.",
    rb"(?s).{257}ustar[ \x00]{1,2}[\x000]": "a tar archive. Unpack it.",
    rb"SQLite format 3": f"an SQLite database. {_CONVERT}",
    rb"\x80[\x02-\x05]": f"a Python pickle. {_CONVERT}",
    rb"%PDF-|\{\\rtf": "a PDF or rich text document. Save the tasks as plain text.",
    rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype|html|\?xml|table)": (
        "HTML or XML. Download the raw file, or convert this one to JSONL or CSV."
    ),
    rb"version https://git-lfs": "a Git LFS pointer. Run `git lfs pull` to download its content.",
}
# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
_ZERO_BYTE_PATTERNS = {
    rb"[^\0]\0\0\0": "utf-32-le",
    rb"\0\0\0[^\0]": "utf-32-be",
    rb"[^\0]\0[^\0]": "utf-16-le",
    rb"\0[^\0].[^\0]": "utf-16-be",
}
_WESTERN_ENCODINGS = {"cp1252", "iso8859-1", "iso8859-15"}
_UTF8_READ_AS_WESTERN = re.compile("Ã|â[€\x80]|ð[Ÿ\x9f]")
_MARKED_UTF16_BOM = "\0\udcff\0\udcfe"
# A line of UTF-8 read as UTF-16 is mostly Chinese characters. Its line end becomes U+0Axx.
_UTF8_READ_AS_UTF16 = re.compile("[\u2000-\u7eff][\u0a0d\u0a20-\u0a7e]")
_UNDECODABLE = re.compile("[\udc00-\udcff]")


def _mark_undecodable(error: UnicodeError) -> tuple[str, int]:
    """Replace undecodable bytes with a NUL and one surrogate for each byte.

    Text is decoded in blocks, so raising here would lose the line number and the valid tasks
    earlier in the block. Readers look for the NUL instead, and then call `check_decoded`.
    """
    assert isinstance(error, UnicodeDecodeError)
    undecodable = error.object[error.start : error.end]
    return "\0" + "".join(chr(0xDC00 + byte) for byte in undecodable), error.end


codecs.register_error("quiesce.mark_undecodable", _mark_undecodable)


@contextmanager
def open_binary(path: Path) -> Iterator[BinaryIO]:
    """Open a regular file, and decompress it if its content is gzip."""
    mode = path.stat().st_mode
    if not stat.S_ISREG(mode):
        raise ReadError(
            "This is a pipe or a device, but tasks are read more than once. "
            "Write them to a file and give its path."
        )
    with path.open("rb") as file:
        if peek(file).startswith(_GZIP_MAGIC):
            with gzip.GzipFile(fileobj=file) as decompressed:
                yield cast("BinaryIO", decompressed)
        else:
            yield file


def peek(file: BinaryIO) -> bytes:
    """Return the first bytes of `file`, and rewind it."""
    start = file.read(512)
    file.seek(0)
    return start


def open_text(file: BinaryIO, encoding: str | None) -> io.TextIOWrapper:
    """Decode `file` with its line ends unchanged. A byte order mark overrides `encoding`."""
    start = peek(file)
    for magic, description in _UNSUPPORTED.items():
        if re.match(magic, start):
            raise ReadError(f"This file is {description}")
    encoding = _choose_encoding(start, encoding and codecs.lookup(encoding).name)
    return io.TextIOWrapper(file, encoding, errors="quiesce.mark_undecodable", newline="")


def _choose_encoding(start: bytes, requested: str | None) -> str:
    """Choose by the byte order mark in `start`, then `requested`, then zero-byte patterns."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if start.startswith(mark):
            return encoding
    if requested not in (None, "utf-16", "utf-32"):
        return str(requested)
    for pattern, encoding in _ZERO_BYTE_PATTERNS.items():
        if re.match(pattern, start, re.DOTALL):
            return encoding
    return f"{requested}-le" if requested else "utf-8"


def check_decoded(line: str, number: int, encoding: str) -> None:
    """Raise if `line` holds a NUL or bytes that could not be decoded."""
    if "\0" not in line:
        return
    undecodable = _UNDECODABLE.search(line)
    if undecodable is None:
        raise ReadError(
            "The line contains a NUL character. If the whole file is UTF-16, pass --encoding "
            "utf-16-le. Otherwise the file is damaged or mixes encodings, so save it again.",
            number,
        )
    if encoding.startswith("utf-8") and _MARKED_UTF16_BOM in line:
        raise ReadError(
            "UTF-16 text was appended here, as PowerShell's >> does. "
            "Remove it and append it again as UTF-8.",
            number,
        )
    if encoding != "utf-8":
        raise ReadError(
            f"The text is not valid {encoding.removesuffix('-sig')}. Save the whole file as "
            "UTF-8 or, if it has no byte order mark, pass the right --encoding.",
            number,
        )
    # Any bytes decode in most legacy encodings, so only the user can tell which one is right.
    nearby = line[max(0, undecodable.start() - 25) :][:100].replace("\0", "")
    western = nearby.encode("utf-8", "surrogateescape").decode("cp1252", "replace")
    raise ReadError(
        f"The text is not UTF-8. If it should read {excerpt(western)}, pass --encoding cp1252. "
        "Otherwise pass its encoding (such as cp1250, cp1251, mac-roman, cp932 or gbk), "
        "or save the file as UTF-8.",
        number,
    )


def checked_lines(text: TextIO) -> Iterator[str]:
    """Yield each line, and raise at the first one that is too long or wrongly decoded."""
    is_utf16 = text.encoding.startswith("utf-16")
    for number, line in enumerate(iter(partial(text.readline, MAX_RECORD_SIZE + 1), ""), 1):
        if len(line) > MAX_RECORD_SIZE:
            raise OversizedRecord(number)
        if is_utf16 and _UTF8_READ_AS_UTF16.fullmatch(line[-2:]):
            raise ReadError(
                "UTF-8 text was appended here, but the file is UTF-16. "
                "Remove it, save the file as UTF-8, and append it again.",
                number,
            )
        if "\0" in line:
            check_decoded(line, number, text.encoding)
        yield line


def reject_mixed_encodings(tasks: Iterator[Task], encoding: str) -> Iterator[Task]:
    """Pass the tasks through, raising ReadError at UTF-8 text in a cp1252 or similar file.

    That happens when a script appends to an Excel export.
    """
    return _reject_utf8(tasks, encoding) if encoding in _WESTERN_ENCODINGS else tasks


def _reject_utf8(tasks: Iterator[Task], encoding: str) -> Iterator[Task]:
    """Yield the tasks, and raise ReadError at one that is UTF-8 misread as `encoding`."""
    for task in tasks:
        content = msgspec.json.encode(task.fields).decode()
        if _UTF8_READ_AS_WESTERN.search(content):
            with suppress(UnicodeError):
                content.encode(encoding).decode("utf-8")
                raise ReadError(
                    f"This task is UTF-8, but --encoding says {encoding}. Remove that flag. "
                    "If the file mixes both encodings, convert all of it to UTF-8.",
                    task.where,
                )
        yield task
