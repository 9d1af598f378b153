"""Puts a task's fields into shell scripts so that they stay data, whatever quotes surround them.

A value is assigned to a variable at the start of the script, and its placeholder becomes a
reference to that variable. So if the scanner misjudges a rare construct, the value is still not
executed. A script inside a script, as after `sh -c`, is treated in the same way, and its
assignments and references are then data for the outer one.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from itertools import pairwise

from attrs import define, field, frozen

FIELD = "\0"  # marks the place of a value, because no argument of a process can contain it
_EXPANSION = "\ufffc"  # stands for text that is only known when the script runs
_SHELLS = ("sh", "bash", "dash", "ash", "ksh", "zsh", "$SHELL", "${SHELL}")
_SHELLS_OF_USERS = ("su", "runuser")
_COMMAND_OPTION = re.compile(r"-[A-Za-z]*c[A-Za-z]*|--command")
_OPTION_WITH_VALUE = re.compile(r"[-+][A-Za-z]*[oO]|--rcfile|--init-file")
_INPUT_OPTION = re.compile(r"-[A-Za-z]*s[A-Za-z]*|/dev/stdin")
_WORD_ENDS = " \t\n;&|()<>"


class _Quoting(Enum):
    """Where a value may stand, with the way to refer to a variable there."""

    PLAIN = '${NAME+"$NAME"}'  # one word, both inside and outside double quotes
    SINGLE = "'\"$NAME\"'"
    DOLLAR_SINGLE = "'\"$NAME\"$'"
    UNSPLIT = "${NAME}"  # in arithmetic, and in a here-document
    VERBATIM = ""  # in a here-document that expands nothing


def script_with(script: str, values: Sequence[str]) -> str:
    """Return a script in which each `FIELD` gives its value. A lone field is itself the script."""
    if script.strip() == FIELD:
        return values[0]
    places = [at for at, char in enumerate(script) if char == FIELD]
    code = _insertions(script, dict(zip(places, values, strict=True)), depth=0)
    return "".join(code.get(at, "") + char for at, char in enumerate(script)).replace(FIELD, "")


def script_indexes(words: Sequence[str]) -> Iterator[int]:
    """Yield the index of each word that a shell runs, as in `timeout 9 sh -ec WORD`."""
    for start, word in enumerate(words):
        program = posixpath.basename(word)
        if program not in _SHELLS + _SHELLS_OF_USERS:
            continue
        has_option = False
        for index in range(start + 1, len(words)):
            if words[index].startswith(("-", "+")):
                has_option = has_option or bool(_COMMAND_OPTION.fullmatch(words[index]))
            elif _OPTION_WITH_VALUE.fullmatch(words[index - 1]):
                continue
            elif has_option:
                yield index
                break
            elif program in _SHELLS:
                break


def _runs_its_input(words: Sequence[str]) -> bool:
    """Return whether a command starts a shell without a script file, as `sh -e` does."""
    for start, word in enumerate(words):
        if posixpath.basename(word) in _SHELLS:
            for previous, argument in pairwise(words[start:]):
                if _INPUT_OPTION.fullmatch(argument):
                    break
                if not (argument.startswith(("-", "+")) or _OPTION_WITH_VALUE.fullmatch(previous)):
                    return False
            return True
    return False


def _insertions(script: str, data: Mapping[int, str], depth: int) -> dict[int, str]:
    """Return the code to insert before each position, so that the shell reads `data` there."""
    scanner = _Scanner(script)
    scanner.commands()
    data = dict(data)
    for inner in scanner.inner_scripts():
        inner_data = {index: data[at] for index, at in enumerate(inner.places) if at in data}
        if inner_data and inner.text.strip() != FIELD:
            for index, text in _insertions(inner.text, inner_data, depth + 1).items():
                data[inner.places[index]] = text
    code = {}
    assignments = ""
    for at, text in data.items():
        quoting = scanner.quoting.get(at, _Quoting.PLAIN)
        if quoting is _Quoting.VERBATIM:
            code[at] = text
        else:
            name = f"quiesce_field_{depth}_{len(code)}"
            # The empty quotes keep `echo ... | sh` from reading a backslash as an escape.
            quoted = shlex.quote(text).replace("\\", "\\''")
            assignments += f"{name}={quoted}; "
            code[at] = scanner.after_backslash.get(at, "") + quoting.value.replace("NAME", name)
    for at in scanner.delimiters:  # No line of a value can equal a delimiter that has its digest.
        code[at] = hashlib.sha256(ascii(data).encode()).hexdigest()[:16] + code.get(at, "")
    code[0] = assignments + code.get(0, "")
    return code


@define
class _Word:
    """Text without its quotes, and the position in the script of each of its characters."""

    text: str = ""
    places: list[int] = field(factory=list)

    def add(self, char: str, at: int) -> None:
        self.text += char
        self.places.append(at)


@define
class _Pipeline:
    """The words of each command of a pipeline, and its here-documents and here-strings."""

    commands: list[list[_Word]] = field(factory=lambda: [[]])
    inputs: list[_Word] = field(factory=list)


@frozen
class _HereDocument:
    pipeline: _Pipeline
    delimiter: str
    delimiter_at: int
    is_verbatim: bool
    strips_tabs: bool


class _Scanner:
    """Finds the words of a shell script, and the quoting of each position.

    Attributes:
        quoting: By position, where it is not `PLAIN`.
        after_backslash: For a field that follows a backslash, what to give that backslash instead.
        delimiters: The positions of the delimiters of verbatim here-documents that have fields.
    """

    def __init__(self, script: str) -> None:
        self._script = script
        self._at = 0
        self._pipelines: list[_Pipeline] = []
        self._pending: list[_HereDocument] = []
        self.quoting: dict[int, _Quoting] = {}
        self.after_backslash: dict[int, str] = {}
        self.delimiters: list[int] = []

    def inner_scripts(self) -> Iterator[_Word]:
        """Yield the texts that this script gives to a shell to run."""
        for pipeline in self._pipelines:
            inputs = pipeline.inputs
            for words in filter(None, pipeline.commands):
                texts = [word.text for word in words]
                scripts = [words[index] for index in script_indexes(texts)]
                yield from scripts
                if "eval" in texts[:2]:  # It may follow a keyword such as `if`.
                    yield _joined(words[texts.index("eval") + 1 :])
                elif not scripts and _runs_its_input(texts):
                    yield from inputs
                    inputs = []
                elif texts[0] == "echo":
                    inputs = [_joined(words[1:])]

    def commands(self, closer: str = "") -> None:
        """Scan commands up to and including `closer`, or to the end."""
        pipeline = self._new_pipeline()
        while self._peek() and not (closer and self._skip(closer)):
            if self._skip(" ", "\t", "\\\n"):
                continue
            if self._peek() == "#":
                self._at += len(self._line())
            elif self._skip("\n"):
                while self._pending:
                    self._here_document(self._pending.pop(0))
                pipeline = self._new_pipeline()
            elif self._skip("(("):
                self._arithmetic()
            elif self._skip("("):
                self.commands(")")
            elif operator := self._skip("<<<", "<<-", "<<", ">&", "<&", ">>", ">", "<"):
                self._redirection(operator, pipeline, closer)
            elif self._skip("||", ";", "&", ")"):
                pipeline = self._new_pipeline()
            elif self._skip("|"):
                pipeline.commands.append([])
            else:
                word = self._word(closer)
                if not (word.text.isdigit() and self._peek() in ("<", ">")):
                    pipeline.commands[-1].append(word)

    def _redirection(self, operator: str, pipeline: _Pipeline, closer: str) -> None:
        while self._skip(" ", "\t"):
            pass
        start = self._at
        word = self._word(closer)
        if operator == "<<<":
            pipeline.inputs.append(word)
        elif operator in ("<<", "<<-"):
            is_verbatim = self._script[start : self._at] != word.text
            document = _HereDocument(pipeline, word.text, start, is_verbatim, operator == "<<-")
            self._pending.append(document)

    def _new_pipeline(self) -> _Pipeline:
        self._pipelines.append(_Pipeline())
        return self._pipelines[-1]

    def _word(self, closer: str) -> _Word:
        word = _Word()
        while self._peek() not in _WORD_ENDS + closer:
            if self._skip("'"):
                self._single_quoted(word, _Quoting.SINGLE)
            elif self._skip("$'"):
                self._single_quoted(word, _Quoting.DOLLAR_SINGLE)
            elif self._skip('"'):
                while self._peek() and not self._skip('"'):
                    self._character(word, _Quoting.PLAIN, escapable='$`\\"')
            else:
                self._character(word, _Quoting.PLAIN, escapable=None)
        return word

    def _single_quoted(self, word: _Word, quoting: _Quoting) -> None:
        while self._peek() and not self._skip("'"):
            self.quoting[self._at] = quoting
            word.add(self._peek(), self._at)
            if not (quoting is _Quoting.DOLLAR_SINGLE and self._skip("\\'", "\\\\")):
                self._at += 1

    def _character(self, word: _Word, quoting: _Quoting, escapable: str | None) -> None:
        """Scan one character or expansion. A backslash escapes `escapable`, or else anything."""
        start = self._at
        char = self._peek()
        self.quoting[start] = quoting
        if self._skip("\\\n"):
            return
        if self._skip("$(("):
            self._arithmetic()
            char = _EXPANSION
        elif opener := self._skip("$(", "`"):
            self.commands("`" if opener == "`" else ")")
            char = _EXPANSION
        elif self._skip("\\"):
            if self._peek() == FIELD:
                self.after_backslash[self._at] = "\\" if escapable else "\n"
                if not escapable:
                    return
            elif self._peek() and (escapable is None or self._peek() in escapable):
                char = self._peek()
                self._at += 1
        else:
            self._at += 1
        word.add(char, start)

    def _arithmetic(self) -> None:
        depth = 2
        while self._peek() and depth:
            depth += {"(": 1, ")": -1}.get(self._peek(), 0)
            self._character(_Word(), _Quoting.UNSPLIT, escapable="$`\\")

    def _here_document(self, document: _HereDocument) -> None:
        body = _Word()
        document.pipeline.inputs.append(body)
        while self._peek():
            while document.strips_tabs and self._skip("\t"):
                pass
            if self._line() == document.delimiter:
                if document.is_verbatim and FIELD in body.text:
                    self.delimiters += [document.delimiter_at, self._at]
                self._at += len(document.delimiter)
                return
            end = min(self._at + len(self._line()) + 1, len(self._script))
            while self._at < end:
                if document.is_verbatim:
                    self.quoting[self._at] = _Quoting.VERBATIM
                    body.add(self._peek(), self._at)
                    self._at += 1
                else:
                    self._character(body, _Quoting.UNSPLIT, escapable="$`\\")

    def _peek(self) -> str:
        return self._script[self._at : self._at + 1]

    def _line(self) -> str:
        return self._script[self._at :].partition("\n")[0]

    def _skip(self, *texts: str) -> str:
        """Move past the first of these texts that comes next, and return it, if any does."""
        found = next((text for text in texts if self._script.startswith(text, self._at)), "")
        self._at += len(found)
        return found


def _joined(words: Sequence[_Word]) -> _Word:
    """Return the words with blanks between them, as `eval` and `echo` join their arguments."""
    joined = _Word()
    for word in words:
        if joined.text:
            joined.add(" ", -1)
        joined.text += word.text
        joined.places += word.places
    return joined
