"""The resource server processes of `check_sessions`, from the test's side."""

from functools import partial
from pathlib import Path
from typing import Any

from quiesce.checks.differences import difference
from quiesce.checks.forks import CheckFailed, ForkedChild, ForkServer
from quiesce.checks.session_check.served import ServedTool
from quiesce.checks.steady_requests import MakeResource


class ServerForks(ForkServer):
    def __init__(self, make: MakeResource, folder: Path, limit_s: float) -> None:
        super().__init__(make, partial(ServedTool, folder), limit_s)

    def migrate_session(self) -> ForkedChild:
        """Move the session into a new process and return it. The first process is left running."""
        if len(self.processes) == 1:
            return self.begin()
        records = self.processes[-1].call("export")
        self.processes.pop().end()
        new = self.begin()
        new.call("restore", records)
        if found := difference(_state(new.call("export")), _state(records)):
            raise CheckFailed(
                "after import_session, export_session gives another state than the one that was "
                f"imported: {found}"
            )
        return new


def _state(records: list[Any]) -> Any:
    """Return the saved state of the only rollout, or None."""
    return records[0]["state"] if records else None
