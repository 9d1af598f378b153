"""Makes `python -m quiesce.demo` equivalent to `quiesce demo`."""

import sys

from quiesce.cli import main

if __name__ == "__main__":
    sys.exit(main(["demo", *sys.argv[1:]]))
