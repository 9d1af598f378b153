"""Normalizes a text key, so that it is the same however an editor or shell saved it (F10.2)."""

from __future__ import annotations

import codecs
import re

# UTF-32 comes first: its little-endian mark starts with UTF-16's.
_ENCODINGS = {
    rb"\xff\xfe\0\0|\0\0\xfe\xff": "utf-32",
    rb"\xff\xfe|\xfe\xff": "utf-16",
    rb"([^\0]\0)+\Z": "utf-16-le",
    rb"(\0[^\0])+\0?\Z": "utf-16-be",
}
_INVISIBLE = re.compile("[\ufeff\u200b]|\x1a\\Z")
_QUOTES = ('""', "''", "\u201c\u201d", "\u2018\u2019")
_DOUBTS = {
    r"\A\Z": "has only blanks or quotes",
    r"\A\{\\rtf": "was saved as rich text",
    r"\n": "has several lines",
    r"\A(export )?\w+ ?[=:] ?[^=]": "starts with a name, as in NAME=value",
    r"\A\$[{(A-Za-z_]": "looks like an unexpanded variable",
    r"\A[~.]{0,2}/[^+=]*\Z": "looks like a path (a file goes in QUIESCE_KEY_FILE)",
    r"\A[\"']|[\"']\Z": "has an unmatched quote",
    r"\s": "has a blank inside",
}


def normalized(key: bytes) -> bytes:
    """Return the bytes to sign with, which are a text key's bare UTF-8 or a binary key as is."""
    text = _text(key)
    return text.encode() if text else key


def is_blank(key: bytes) -> bool:
    """Return whether the key is text with nothing but blanks or a pair of quotes."""
    return _text(key) == ""


def doubt(key: bytes) -> str | None:
    """Return why this may not be the intended key, or None. The reason never quotes the key."""
    if (text := _text(key)) is None:
        return "is not plain text"
    return next((why for pattern, why in _DOUBTS.items() if re.search(pattern, text)), None)


def _text(key: bytes) -> str | None:
    """Return the key as text without surrounding blanks or quotes, or None if it is binary."""
    wide = next((name for start, name in _ENCODINGS.items() if re.match(start, key)), None)
    try:
        # Stripping a final line break leaves half a character in big-endian text.
        text = codecs.getincrementaldecoder(wide)().decode(key) if wide else key.decode()
    except UnicodeError:
        return None
    text = _INVISIBLE.sub("", text)
    if not "".join(text.split()).isprintable():
        return None
    text = text.strip()
    if text[:1] + text[1:][-1:] in _QUOTES:
        text = text[1:-1]
    return "\n".join(filter(None, map(str.strip, text.splitlines())))
