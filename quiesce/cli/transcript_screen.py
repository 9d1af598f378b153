"""Formats a conversation for the terminal. Print the lines with `tell`, which escapes them."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence

from quiesce.cli.command import MAX_LETTERS
from quiesce.cli.transcript import Block, Section, amount, opening, spaced

MOST_BLOCKS = 40  # per turn
LABEL, LEAST_WIDTH = 10, 30  # columns


class Screen:
    """Lays out labels and texts in separate columns, so that no text can pass for a label.

    Args:
        whole: Show long texts and long turns in full.
    """

    def __init__(self, *, whole: bool) -> None:
        self._whole, self._has_cut = whole, False
        is_terminal = sys.stdout is not None and sys.stdout.isatty()
        columns = shutil.get_terminal_size().columns if is_terminal else MAX_LETTERS
        self._width = max(columns - LABEL - 3, LEAST_WIDTH)

    def lines(
        self, name: str, head: Sequence[Block], shown: Sequence[Section], *, gaps: bool
    ) -> Iterator[str]:
        """Yield the lines of the conversation. With `gaps`, say which turns are omitted."""
        yield name
        yield from self._blocks(head)
        last = 0
        for section in shown:
            if gaps and section.turn > last + 1:
                missing, self._has_cut = f"{last + 1}-{section.turn - 1}", True
                yield from ("", f"... turns {missing} are left out: --turns {missing} shows them")
            yield from ("", f"{section.title:{LABEL + 2}} {section.facts}".rstrip())
            yield from self._blocks(section.blocks)
            last = section.turn
        if self._has_cut:
            yield from ("", "This is shortened. --all shows everything, and so does --html FILE.")

    def _blocks(self, blocks: Sequence[Block]) -> Iterator[str]:
        """Yield the lines of labelled texts, omitting the middle ones if there are too many."""
        if not self._whole and len(blocks) > MOST_BLOCKS:
            half, self._has_cut = MOST_BLOCKS // 2, True
            gap = Block("note", "...", f"[{len(blocks) - MOST_BLOCKS:,} more messages and calls]")
            blocks = [*blocks[:half], gap, *blocks[-half:]]
        for block in blocks:
            label = block.label[:LABEL]
            for line in self._text(spaced(block.text)):
                yield f"  {label:{LABEL}} {line}".rstrip(" ")
                label = ""

    def _text(self, text: str) -> Iterator[str]:
        """Yield a text's wrapped lines, shortened unless full output was requested."""
        start = text if self._whole else opening(text)
        for line in start.split("\n"):
            yield from self._wrapped(line)
        if rest := text[len(start) :]:
            self._has_cut = True
            yield f"... [{amount(rest)}]"

    def _wrapped(self, line: str) -> Iterator[str]:
        """Wrap a line to the screen width, at spaces where possible."""
        at = 0
        while len(line) - at > self._width:
            end = line.rfind(" ", at + self._width // 2, at + self._width) + 1 or at + self._width
            yield line[at:end]
            at = end
        yield line[at:]
