"""Runs the `quiesce` command as `python -m quiesce`, for when its script is not on the PATH."""

import sys

from quiesce.fsm.running.gc_control import bulk_allocation

with bulk_allocation():
    from quiesce.cli import main

if __name__ == "__main__":
    sys.exit(main())
