"""Groups large items, so that only a few of them are in memory at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator


def batches_of_size[T](
    items: Iterable[T], size_of: Callable[[T], int], limit: int
) -> Iterator[list[T]]:
    """Yield the items in order, in lists that each end with the item that reaches this size."""
    batch: list[T] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= limit:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
