"""A program's arguments, environment variables and files, and patterns for its shell commands."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from attrs import frozen

from quiesce.sandboxes.program.shell_fields import FIELD, script_indexes, script_with
from quiesce.storage.journal.values import as_text
from quiesce.util.parsing import suggestion

if TYPE_CHECKING:
    from quiesce.sandboxes.backends.port import Launch

# Clients refuse to start without an API key, although the gateway needs none.
ENV = {
    **dict.fromkeys(("OPENAI_BASE_URL", "OPENAI_API_BASE"), "{url}/v1"),
    "ANTHROPIC_BASE_URL": "{url}",
    **dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY"), "unused"),
}
# Matches `{name}` and its escaped form `{{name}}`, but not JSON or the shell's `${name}`.
_FIELD = re.compile(r"\{(\{[A-Za-z_]\w*\})\}|(?<!\$)\{([A-Za-z_]\w*)\}")

Command = str | Sequence[str | os.PathLike[str]]


def arguments_of(command: Command) -> list[str]:
    """Return the argument list, splitting a string as a shell would. Raises ValueError."""
    arguments = shlex.split(command) if isinstance(command, str) else list(map(str, command))
    if not arguments or not arguments[0]:
        raise ValueError("command is empty: give the program and its arguments")
    return arguments


def filled(text: str, values: Mapping[str, Any], convert: Callable[[str], str] = str) -> str:
    """Replace each `{name}` with its value. Raises ValueError for an unknown name."""

    def value_of(found: re.Match[str]) -> str:
        """Return the text for one placeholder, or unescape a `{{name}}`."""
        if found[1]:
            return found[1]
        if found[2] not in values:
            raise ValueError(
                f"the task has no {found[2]!r} field{suggestion(found[2], values)}. The available "
                f"placeholders are {', '.join(values)}. Write {{{found[0]}}} for literal braces"
            )
        value = values[found[2]]
        return convert(value if isinstance(value, str) else as_text(value))

    return _FIELD.sub(value_of, text)


def filled_script(script: str, values: Mapping[str, Any]) -> str:
    """Fill in a shell script, whose `{name}` stay data. Raises ValueError for an unknown name."""
    texts = []

    def set_aside(text: str) -> str:
        texts.append(text)
        return FIELD

    marked = filled(script, values, set_aside)
    return script_with(marked, texts) if texts else marked


@frozen
class CommandLine:
    """A program's command, environment and home folder files, with `{name}` placeholders."""

    command: Sequence[str]
    env: Mapping[str, str]
    files: Mapping[str, str]

    @classmethod
    def of(cls, command: Command, env: Mapping[str, Any], files: Mapping[str, str]) -> CommandLine:
        """Validate the arguments. Raises ValueError."""
        for name, text in files.items():
            path = PurePosixPath(name)
            if path.is_absolute() or ".." in path.parts or not path.name:
                raise ValueError(f"files: {name!r} must be a path below the home folder, as '~/a'")
            if not isinstance(text, str):
                raise ValueError(f"files[{name!r}] must be the file's text, not {type(text)}")
        return cls(
            arguments_of(command),
            {name: str(value) for name, value in env.items()},
            {name.removeprefix("~/"): text for name, text in files.items()},
        )

    def launch(self, name: str, task: Mapping[str, Any], url: str) -> Launch:
        """Fill in the placeholders from `task`, to start the program in the sandbox `name`.

        `url` is where the program sends its model calls. Raises ValueError if the task lacks a
        field.
        """
        from quiesce.sandboxes.backends.port import Launch

        values = {**task, "url": url}
        env = {key: filled(text, values) for key, text in {**ENV, **self.env}.items()}
        scripts = set(script_indexes(self.command))
        return Launch(
            name=name,
            task=task,
            command=[
                (filled_script if index in scripts else filled)(argument, values)
                for index, argument in enumerate(self.command)
            ],
            env=env,
            files={path: filled(text, values) for path, text in self.files.items()},
            door=url,
            # A check or verifier that calls a judge must not be pointed at the policy.
            _command_env={key: env[key] for key, text in self.env.items() if "{url}" not in text},
        )


@frozen
class CommandPatterns:
    """The compiled `random_names` and `helper_commands` arguments of `ProgramServer`.

    Both are searched for in a shell's last argument, which is the command after `-c`.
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


def _compiled(argument: str, texts: str | Sequence[str]) -> list[re.Pattern[bytes]]:
    """Compile the patterns of the option `argument`. Raises ValueError for a bad one."""
    patterns = []
    for text in [texts] if isinstance(texts, str) else texts:
        try:
            patterns.append(re.compile(text.encode()))
        except (re.error, AttributeError) as error:
            why = f"{argument}: {text!r:.80} is not the text of a regular expression ({error})"
            raise ValueError(why) from None
        if patterns[-1].search(b""):
            raise ValueError(
                f"{argument}: {text!r:.80} matches an empty command. "
                "Use a pattern that requires at least one character."
            )
    return patterns
