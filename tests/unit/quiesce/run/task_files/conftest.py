from __future__ import annotations

import argparse
import shlex
from pathlib import Path
from typing import Any

import pytest

from quiesce.run.task_files import TaskFile, TaskFileError, add_arguments, from_arguments


class Files:
    """Writes a task file and reads it with command-line flags."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def write(self, name: str, content: str | bytes, flags: str = "") -> TaskFile:
        path = self.folder / name
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        parser = argparse.ArgumentParser()
        add_arguments(parser)
        return from_arguments(path, parser.parse_args(shlex.split(flags)))

    def read(self, name: str, content: str | bytes, flags: str = "") -> list[dict[str, Any]]:
        return [task.fields for task in self.write(name, content, flags)]

    def places(self, name: str, content: str | bytes, flags: str = "") -> list[str]:
        return [task.where for task in self.write(name, content, flags)]

    def error(self, name: str, content: str | bytes, flags: str = "") -> str:
        """Return the error message without the path that it must start with."""
        with pytest.raises(TaskFileError) as caught:
            self.read(name, content, flags)
        path = str(self.folder / name)
        assert str(caught.value).startswith(path)
        return str(caught.value).removeprefix(path).lstrip(",: ")


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)
