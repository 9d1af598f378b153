"""Open a task file and decode its text."""

from __future__ import annotations

import codecs
import importlib
import io
import json
import re
import stat
import sys
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, BinaryIO, TextIO, cast

import msgspec

from quiesce.run.task_files.task import (
    MAX_RECORD_SIZE,
    DamagedData,
    OversizedRecord,
    ReadError,
    Task,
    excerpt,
)

BINARY_FORMATS = {
    "parquet": re.compile(rb"PAR1[\x00-\x08\x0e-\x1f]|PARE[^ -~\t\r\n]"),
    "arrow": re.compile(rb"ARROW1\x00|\xff\xff\xff\xff"),
    "xlsx": re.compile(rb"PK\x03\x04"),
}
_ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
# For each extension: the module that opens it, and the error that it raises for damaged data.
# A Python may have been built without one of them, so each is imported when it is needed.
COMPRESSIONS = {
    ".gz": ("gzip", "BadGzipFile"),
    ".bz2": ("bz2", ""),
    ".xz": ("lzma", "LZMAError"),
    ".zst": (_ZSTD, "ZstdError"),
    ".zip": ("zipfile", "BadZipFile"),
}
_GZIP_MAGIC = b"\x1f\x8b"
_CONVERT = "Convert it to JSONL, CSV or Parquet."
_UNSUPPORTED = {
    rb"\xd0\xcf\x11\xe0": (
        "an Excel workbook in the old format or with a password, or another Office document. "
        "Save it as .xlsx, without a password."
    ),
    rb"BZh\d1AY|\xfd7zXZ|\x28\xb5\x2f\xfd|7z\xbc\xaf|\x04\x22\x4d\x18|Rar!\x1a|\x1f\x8b": (
        "compressed, but not as its name says. Decompress it, or end its name in the right one "
        f"of {', '.join(COMPRESSIONS)}."
    ),
    rb"(?s).{257}ustar[ \x00]{1,2}[\x000]": "a tar archive. Unpack it.",
    rb"SQLite format 3": f"an SQLite database. {_CONVERT}",
    rb"\x80[\x02-\x05]": f"a Python pickle. {_CONVERT}",
    rb"%PDF-|\{\\rtf": "a PDF or rich text document. Save the tasks as plain text.",
    rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype|html|\?xml|table)": (
        "HTML or XML. Download the raw file, or convert this one to JSONL or CSV."
    ),
    rb"version https://git-lfs": "a Git LFS pointer. Run `git lfs pull` to download its content.",
}
_WESTERN_ENCODINGS = {"cp1252", "iso8859-1", "iso8859-15"}
_UTF8_READ_AS_WESTERN = re.compile("Ã|â[€\x80]|ð[Ÿ\x9f]")
# A line of UTF-8 read as UTF-16 is mostly Chinese characters. Its line end becomes U+0Axx.
_UTF8_READ_AS_UTF16 = re.compile("[\u2000-\u7eff][\u0a0d\u0a20-\u0a7e]")


def plain_name(path: Path) -> Path:
    """Return a path without the extension of its compression."""
    return path.with_suffix("") if path.suffix.lower() in COMPRESSIONS else path


@contextmanager
def open_binary(path: Path) -> Iterator[BinaryIO]:
    """Open a regular file, and decompress it as its extension says. Gzip needs no extension."""
    if not stat.S_ISREG(path.stat().st_mode):
        raise ReadError(
            "This is a pipe or a device, but tasks are read more than once. "
            "Write them to a file and give its path."
        )
    with path.open("rb") as file:
        # Browsers decompress gzip without renaming the file, and curl does the opposite.
        is_gzip = peek(file).startswith(_GZIP_MAGIC)
        extension = ".gz" if is_gzip else path.suffix.lower()
        if extension not in COMPRESSIONS or (extension == ".gz" and not is_gzip):
            yield file
            return
        module_name, error_name = COMPRESSIONS[extension]
        try:
            module = importlib.import_module(module_name)
        except ImportError:
            raise ReadError(
                f"This Python was built without {module_name}. Decompress the file."
            ) from None
        try:
            with _open_only_member(file) if extension == ".zip" else module.open(file) as content:
                yield cast("BinaryIO", content)
        except (EOFError, OSError, zlib.error, getattr(module, error_name, OSError)) as error:
            raise DamagedData(
                f"The {extension} data is damaged or incomplete ({error}). Copy or compress it "
                "again. If it is not compressed, remove that extension."
            ) from error


def _open_only_member(file: BinaryIO) -> IO[bytes]:
    archive = zipfile.ZipFile(file)
    names = [name for name in archive.namelist() if not re.search("^__MACOSX/|/$", name)]
    if len(names) != 1:
        raise ReadError(f"This archive has {len(names)} files. Unpack it, and give its folder.")
    try:
        return archive.open(names[0])
    except RuntimeError as error:  # It has a password, or an unknown method of compression.
        raise ReadError(f"Cannot open this archive ({error}). Unpack it.") from None


def peek(file: BinaryIO) -> bytes:
    """Return the first bytes of `file`, and rewind it."""
    start = file.read(512)
    file.seek(0)
    return start


@contextmanager
def open_text(file: BinaryIO, encoding: str | None) -> Iterator[io.TextIOWrapper]:
    """Decode `file` with its line ends unchanged. `encoding` takes the place of plain UTF-8."""
    start = peek(file)
    for magic, description in _UNSUPPORTED.items():
        if re.match(magic, start):
            raise ReadError(f"This file is {description}")
    unicode = json.detect_encoding(start)
    name = codecs.lookup(encoding).name if encoding and unicode == "utf-8" else unicode
    if name != unicode and name in ("utf-16", "utf-32"):
        name += "-le"  # Without a byte order mark, Python needs to be told the order.
    with io.TextIOWrapper(file, name, newline="") as text:
        try:
            yield text
        except UnicodeDecodeError as error:
            raise _decoding_error(error, file, name) from None


def _decoding_error(error: UnicodeDecodeError, file: BinaryIO, encoding: str) -> ReadError:
    """Explain an error in the block of `file` that was read last."""
    position = file.tell() - len(error.object) + error.start
    file.seek(0)
    blocks = iter(lambda: file.read(min(1 << 20, position - file.tell())), b"")
    number = 1 + sum(text.count("\n") for text in codecs.iterdecode(blocks, encoding, "ignore"))
    if encoding != "utf-8":
        return ReadError(
            f"The text is not valid {encoding.removesuffix('-sig')}. Save the whole file as "
            "UTF-8 or, if it has no byte order mark, pass the right --encoding.",
            number,
        )
    # Any bytes decode in most legacy encodings, so only the user can tell which one is right.
    nearby = error.object[max(0, error.start - 25) :][:100].decode("cp1252", "replace")
    return ReadError(
        f"The text is not UTF-8. If it should read {excerpt(nearby)}, pass --encoding cp1252. "
        "Otherwise pass its encoding (such as cp1250, cp1251, mac-roman, cp932 or gbk), "
        "or save the whole file as UTF-8.",
        number,
    )


def refuse_nul(text: str, number: int) -> None:
    if "\0" in text:
        raise ReadError(
            "The line contains a NUL character. If the whole file is UTF-16, pass --encoding "
            "utf-16-le. Otherwise the file is damaged or mixes encodings, so save it again.",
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
            refuse_nul(line, number)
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
