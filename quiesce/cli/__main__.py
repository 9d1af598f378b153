"""Runs the `quiesce` command as `python -m quiesce.cli`."""

import sys

from quiesce.cli import main

if __name__ == "__main__":
    sys.exit(main())
