"""Stream tasks from files, from folders and globs of shards, and from folders of Harbor tasks."""

from quiesce.run.task_files.task import Task, TaskFileError
from quiesce.run.task_files.task_file import TaskFile, add_arguments, from_arguments

__all__ = ["Task", "TaskFile", "TaskFileError", "add_arguments", "from_arguments"]
