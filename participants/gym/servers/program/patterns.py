"""The user's regular expressions that help to replay a program's shell commands."""

from __future__ import annotations

import re
from collections.abc import Sequence

from attrs import frozen


@frozen
class CommandPatterns:
    """The compiled `random_names` and `helper_commands` arguments of `ProgramServer`.

    Both are searched for in a shell's last argument, which is the command after `-c` (P5).
    """

    random_names: Sequence[re.Pattern[bytes]]
    helper_commands: Sequence[re.Pattern[bytes]]

    @classmethod
    def of(
        cls, random_names: str | Sequence[str], helper_commands: str | Sequence[str]
    ) -> CommandPatterns:
        """Compile the patterns. Raises ValueError if one is invalid or matches an empty command."""
        return cls(
            _compiled("random_names", random_names), _compiled("helper_commands", helper_commands)
        )

    def is_helper(self, arguments: bytes) -> bool:
        """Return whether the shell command matches one of the `helper_commands` patterns."""
        command = arguments.rpartition(b"\0")[2]
        return any(pattern.search(command) for pattern in self.helper_commands)

    def without_random_names(self, arguments: bytes) -> bytes:
        """Replace the command's parts that match `random_names` with `*`."""
        flags, separator, command = arguments.rpartition(b"\0")
        for pattern in self.random_names:
            command = pattern.sub(b"*", command)
        return flags + separator + command


def _compiled(argument: str, given: str | Sequence[str]) -> list[re.Pattern[bytes]]:
    """Compile the patterns of the option `argument`. Raises ValueError for a bad one."""
    patterns = []
    for text in [given] if isinstance(given, str) else given:
        try:
            patterns.append(re.compile(text.encode()))
        except (re.error, AttributeError) as error:
            why = f"{argument}: {text!r:.80} is not the text of a regular expression ({error})"
            raise ValueError(why) from None
        if patterns[-1].search(b""):
            raise ValueError(f"{argument}: {text!r:.80} matches an empty command")
    return patterns
