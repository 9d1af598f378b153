"""The index of a record log, which says which byte ranges hold each collection's records (F8.2).

    #{"journals":{"records-5f0c1a9e77b2-000001.log":[0,4810]},"finished":{}}

Each save appends one such line to the log's head. It lists the edges of ranges that have appeared
or disappeared since the line before, so its length follows what changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

Edges = dict[str, list[int]]  # by file, the offsets at which ranges begin and end in turn
_LINE = msgspec.json.Decoder(dict[str, Edges])


def encode(changes: Mapping[str, Edges]) -> bytes:
    return b"#%b\n" % msgspec.json.encode(changes)


def decode(head: bytes) -> dict[str, Edges]:
    """Return the edges of each collection, after all index lines in a head. Raises ValueError."""
    found: dict[str, dict[str, set[int]]] = {}
    begin, is_index = 0, False
    while begin < len(head):
        end = head.find(b"\n", begin) + 1 or len(head)
        if is_index := head.startswith(b"#", begin):
            for name, changes in _LINE.decode(head[begin + 1 : end]).items():
                files = found.setdefault(name, {})
                for file, edges in changes.items():
                    files.setdefault(file, set()).symmetric_difference_update(edges)
        begin = end
    if not is_index:
        raise ValueError("it does not end with an index line")
    return {
        name: {file: sorted(files[file]) for file in sorted(files) if files[file]}
        for name, files in found.items()
    }


def lines_in(chunks: Iterable[bytes], edges: Sequence[int]) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and text of each line in these ranges of a file. Raises ValueError.

    All chunks are consumed, so that their source can check the file's digest.
    """
    ranges = list(zip(edges[::2], edges[1::2], strict=False))[::-1]
    chunk_offset = 0
    begun: list[bytes] = []  # the pieces of the current line, which may span many chunks
    for chunk in chunks:
        while ranges:
            offset, stop = ranges[-1]
            begin = max(0, offset - chunk_offset)
            if not (end := chunk.find(b"\n", begin) + 1):
                begun.append(chunk[begin:])
                break
            yield offset, b"".join([*begun, chunk[begin:end]])
            begun = []
            ranges.pop()
            if chunk_offset + end != stop:
                ranges.append((chunk_offset + end, stop))
        chunk_offset += len(chunk)
    if ranges or len(edges) % 2:
        raise ValueError("its index names lines that are not there")
