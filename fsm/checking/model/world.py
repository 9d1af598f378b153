"""The model's state at one moment of a save, a pause or a restore."""

from __future__ import annotations

from typing import NamedTuple

from quiesce.fsm.checking.model.server import Server

OVER = "over"  # the operation has ended or its controller has crashed; not a table state
# the renewal's states; NOTICED means `hold_lost` is queued
OFF, ON, NOTICED = "off", "on", "noticed"
UNPUBLISHED, SEALED, PUBLISHED, TRASH = "tmp", "sealed", "published", "trash"  # the folder's states
NO_FOLDER = "none"  # a pause has no folder


class World(NamedTuple):
    """The state of the controller, its servers and the draft's folder.

    Attributes:
        faults: How many faults may still happen.
        done: How many actions of the running step are done. After the last, its result is queued.
        facts: The actions done in this operation, and other markers that the rules test.
        renaming: A rename was left running (S2).
        incomplete: A release or a clean-up did not reach everything.
        newer: Another controller has taken over.
        hurt: A fault has affected a server or a message.
        stale: An earlier step's result that is still to arrive.
        broken: The rule that the last move broke.
        first: In a split restore, whether the process that issued the token is `ON` or `OVER` (R8).
        token: Where that token is.
    """

    state: str
    servers: tuple[Server, ...]
    folder: str
    faults: int
    done: int = 0
    facts: frozenset[str] = frozenset()
    renewal: str = OFF
    dispatch: bool = True
    barrier: bool = False
    renaming: bool = False
    incomplete: bool = False
    newer: bool = False
    hurt: bool = False
    bad_disk: bool = False
    cancelled: bool = False
    stale: str = ""
    broken: str = ""
    first: str = ""
    token: str = ""


def with_server(world: World, number: int, server: Server) -> World:
    """Return the world with the server at index `number` replaced."""
    servers = world.servers
    return world._replace(servers=(*servers[:number], server, *servers[number + 1 :]))


def hit(world: World, *, hurt: bool = True) -> World:
    """Use up one fault. `hurt` says whether it affects a server or a message."""
    return world._replace(faults=world.faults - 1, hurt=world.hurt or hurt)


def over(world: World) -> World:
    """Return the world without its controller, in which only servers and their messages remain."""
    servers = tuple(
        Server(server.callee, server.phase, server.fence, server.ended, server.box, told=True)
        for server in world.servers
    )
    return World(
        OVER, servers, "", 0, dispatch=False, newer=world.newer, hurt=True, first=world.first
    )
