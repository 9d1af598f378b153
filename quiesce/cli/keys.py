"""The `--key-file` option, which names the signing key."""

from __future__ import annotations

import argparse
import os
from functools import partial

from quiesce.fsm.ports.secrets import KEY
from quiesce.storage.folder.key import KEY_FILE, key_of

# A default that means "read the key from the environment". No real argument can contain NUL, and
# argparse converts a string default only for the subcommand that runs.
_ENVIRONMENT = "\0"


def add_key(parser: argparse.ArgumentParser) -> None:
    """Add the --key-file option, which defaults to the signing key in the environment."""
    parser.add_argument(
        "--key-file",
        dest="key",
        type=partial(key_argument, parser),
        default=_ENVIRONMENT if KEY in os.environ or os.environ.get(KEY_FILE) else None,
        metavar="FILE",
        help=f"the file with the signing key (default: {KEY}, or else {KEY_FILE})",
    )


def key_argument(parser: argparse.ArgumentParser, file: str) -> bytes | None:
    """Load the signing key for --key-file, or exit with a usage error if it is unreadable."""
    try:
        return key_of(None if file == _ENVIRONMENT else file)
    except OSError as error:
        parser.error(f"{error.filename}: {error.strerror}")
