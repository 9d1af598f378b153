"""A Python object with a temporary folder. A restore loads both, and repeats no command."""

import subprocess
import tempfile

import quiesce


# `complete=True` declares that no command leaves a process running, or writes outside the folder.
@quiesce.checkpointed("open", "run", complete=True, close="close")
class Workspace:
    def open(self):
        self.folder = tempfile.TemporaryDirectory()

    def run(self, command):
        done = subprocess.run(
            command, shell=True, cwd=self.folder.name, capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    def close(self):
        self.folder.cleanup()
