"""Updates the rows of safeguards whose source was moved, renamed or reformatted.

    python -m tests.mutants.follow [REVISION]

REVISION is a commit at which the rows matched the code, by default HEAD. Each quoted line is found
again by the code that surrounded it there. Review the changed rows, and run them.
"""

from __future__ import annotations

import ast
import importlib
import json
import re
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import replace
from difflib import SequenceMatcher
from functools import cache
from pathlib import Path

from tests.mutants.safeguard import Safeguard, problem_of

ROOT = Path(__file__).parents[2]
CONTEXT_TOKENS, SHINGLE_TOKENS = 60, 3
FIELDS = ("file", "line", "without")


@cache
def tokens_of(text: str) -> list[re.Match[str]]:
    return list(re.finditer(r"\w+|\S", text))


def words(tokens: list[re.Match[str]]) -> list[str]:
    return [token[0] for token in tokens]


def shingles(items: list[str]) -> list[tuple[str, ...]]:
    return list(zip(*(items[n:] for n in range(SHINGLE_TOKENS)), strict=False))


class Sources:
    """Source files, indexed to find the place that is most like a piece of code."""

    def __init__(self, texts: Mapping[str, str]) -> None:
        self._texts, self._places = texts, defaultdict(list)
        for file, text in texts.items():
            for at, shingle in enumerate(shingles(words(tokens_of(text)))):
                self._places[shingle].append((file, at))

    def follow(self, row: Safeguard, old_text: str) -> Safeguard | None:
        """Return the row updated to match these files, or None if its line is gone."""
        if old_text.count(row.line) != 1:
            return None
        start = old_text.index(row.line)
        end, tokens = start + len(row.line), tokens_of(old_text)
        quoted = [
            n for n, token in enumerate(tokens) if token.end() > start and token.start() < end
        ]
        offset = max(0, quoted[0] - CONTEXT_TOKENS)
        old = tokens[offset : quoted[-1] + CONTEXT_TOKENS]
        file, new = self._most_like(words(old))
        changes = SequenceMatcher(None, words(old), words(new), autojunk=False).get_opcodes()
        first, last = quoted[0] - offset, quoted[-1] - offset
        text, renamed, found = self._texts[file], {}, []
        for kind, old_from, old_to, new_from, new_to in changes:
            if old_to <= first or old_from > last:
                continue
            if kind == "equal":
                shift = new_from - old_from
                found += new[max(old_from, first) + shift : min(old_to, last + 1) + shift]
            elif kind == "replace" and old_to - old_from == new_to - new_from == 1:
                renamed[old[old_from][0]] = new[new_from][0]
                found.append(new[new_from])
        if 2 * len(found) <= len(quoted):
            return None
        # The old quote may have had blanks at its ends, or have ended within a token.
        without = (
            old_text[old[first].start() : start] + row.without + old_text[end : old[last].end()]
        )
        without = re.sub(r"\w+", lambda word: renamed.get(word[0], word[0]), without)
        start = found[0].start() - max(0, old[first].start() - start)
        end = found[-1].end() + max(0, end - old[last].end())
        while text.count(text[start:end]) > 1:
            start, without = start - 1, text[start - 1] + without
        return replace(row, file=file, line=text[start:end], without=without)

    def _most_like(self, code: list[str]) -> tuple[str, list[re.Match[str]]]:
        votes = Counter[tuple[str, int]]()
        for index, shingle in enumerate(shingles(code)):
            for file, at in (places := self._places[shingle]):
                votes[file, at - index] += 1 / len(places)
        file, at = max(votes, key=votes.__getitem__, default=(next(iter(self._texts)), 0))
        margin = CONTEXT_TOKENS // 2
        return file, tokens_of(self._texts[file])[max(0, at - margin) : at + len(code) + margin]


def rewritten(source: str, rows: Mapping[int, Mapping[str, str]]) -> str:
    """Return a module of rows with new values for some fields. Rows are numbered in order."""
    nodes = ast.walk(ast.parse(source))
    calls = [n for n in nodes if isinstance(n, ast.Call) and ast.unparse(n.func) == "Safeguard"]
    lines = source.encode().splitlines(keepends=True)
    for number, call in reversed(list(enumerate(sorted(calls, key=lambda call: call.lineno)))):
        for name, node in reversed(list(zip(FIELDS, call.args, strict=False))):
            if name in rows.get(number, {}):
                value = json.dumps(rows[number][name], ensure_ascii=False).encode()
                before = lines[node.lineno - 1][: node.col_offset]
                after = lines[node.end_lineno - 1][node.end_col_offset :]
                lines[node.lineno - 1 : node.end_lineno] = [before + value + after]
    return b"".join(lines).decode()


def git(*arguments: str) -> str:
    done = subprocess.run(
        ["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False
    )
    return done.stdout


def main(revision: str = "HEAD") -> int:
    changed = git(
        "diff", "--name-only", "--diff-filter=d", revision, "--", "*.py", ":!tests"
    ).split()
    sources, lost = Sources({file: (ROOT / file).read_text() for file in changed}), 0
    for path in sorted(Path(__file__).parent.glob("[a-z]*.py")):
        updates = {}
        module = importlib.import_module(f"tests.mutants.{path.stem}")
        for number, row in enumerate(getattr(module, "ROWS", ())):
            if not problem_of(row, ROOT):
                continue
            new = changed and sources.follow(row, git("show", f"{revision}:{row.file}"))
            if not new or problem_of(new, ROOT):
                print(f"{path.name}: update by hand: {problem_of(new or row, ROOT)}")
                lost += 1
            else:
                values = {name: getattr(new, name) for name in FIELDS}
                updates[number] = {k: v for k, v in values.items() if v != getattr(row, k)}
        if updates:
            path.write_text(rewritten(path.read_text(), updates))
    return int(bool(lost))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
