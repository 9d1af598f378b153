"""Runs one stock NeMo Gym server with checkpointing, as a process of the demo.

    python -m quiesce.demo.nemo.server module:Class [--sink SINK] [--effects FILE]

It reads its own name and the other servers' addresses from the environment, as under `gym env
start`. Ray is not started, because none of these servers uses it.
"""

from __future__ import annotations

import argparse
import importlib
import os
from pathlib import Path
from typing import Any

from nemo_gym import server_utils
from pydantic import Field

from quiesce.demo.effects import EffectLog
from quiesce.demo.nemo.witness import Mark, Witness
from quiesce.demo.servers import TOKEN, sink_at
from quiesce.participants.gym.servers.nemo import checkpointed, sessions_of
from quiesce.participants.gym.servers.nemo.known import RESTART_ONLY


def main(arguments: list[str] | None = None) -> None:
    """Serve the stock NeMo Gym server that the arguments name, with checkpointing added."""
    parser = argparse.ArgumentParser(
        prog="python -m quiesce.demo.nemo.server",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("stock", help="module:Class")
    parser.add_argument("--sink", help="of a model server: where capture rows go")
    parser.add_argument("--effects", type=Path, help="of a resources server: the log of effects")
    parser.add_argument("--restart-only", action="store_true", help="its sessions are not saved")
    given = parser.parse_args(arguments)
    module, _, name = given.stock.partition(":")
    stock = getattr(importlib.import_module(module), name)
    server_utils.initialize_ray = lambda: None
    if given.sink:
        server = checkpointed(stock, sink=sink_at(given.sink, os.environ[TOKEN]))
    elif given.effects:
        sessions = RESTART_ONLY if given.restart_only else sessions_of(stock)
        server = checkpointed(witnessed(stock, given.effects), sessions=sessions)
    else:
        server = checkpointed(stock)
    server.run_webserver()


def witnessed(stock: type[Any], effects: Path) -> type[Any]:
    """Subclass a stock server to log its effects, with each session's last token in `marks`."""

    class Witnessed(stock):  # type: ignore[misc]
        marks: dict[str, Mark] = Field(default_factory=dict)

        def setup_webserver(self) -> Any:
            """Build the stock app, and add the middleware that logs its tool effects."""
            app = super().setup_webserver()
            app.add_middleware(Witness, log=EffectLog(effects), marks=self.marks)
            return app

    return Witnessed


if __name__ == "__main__":
    main()
