"""The SANDBOX table: the states of the sandbox behind a rollout's terminal."""

from __future__ import annotations

from quiesce.fsm.tables.table import STAY, StateTable, TableState

START = "start"
READY = "ready"
BEGIN = "begin"
END = "end"  # The command has ended, or its caller no longer waits for it.
RECORD = "record"  # Its result is in the log.
SAVE = "save"  # A save begins. One that fails is not repeated until the next command.
DEFER = "defer"  # A save has found no save point, but the next one is to try again.
STOP = "stop"
CRASH = "crash"  # The same commands have destroyed the sandbox twice.
EVENTS = (START, READY, BEGIN, END, RECORD, SAVE, DEFER, STOP, CRASH)

STOPPED = "stopped"
STARTING = "starting"  # This includes running the commands after the save point again.
IDLE = "idle"
RUNNING = "running"
CHANGED = "changed"  # It is idle, and has something to save.
CRASHED = "crashed"

SANDBOX = StateTable(
    "sandbox",
    STOPPED,
    EVENTS,
    (
        # A stop may overtake a start or a command, whose events then arrive late.
        TableState(STOPPED, {**dict.fromkeys(EVENTS, STAY), START: STARTING, CRASH: CRASHED}),
        TableState(STARTING, {READY: IDLE, STOP: STOPPED}),
        TableState(IDLE, {BEGIN: RUNNING, RECORD: CHANGED, DEFER: CHANGED, STOP: STOPPED}),
        TableState(RUNNING, {END: IDLE, SAVE: STAY, STOP: STOPPED}),
        TableState(CHANGED, {BEGIN: RUNNING, SAVE: IDLE, STOP: STOPPED}),
        # A rollout that is recovered from an older snapshot may send another command.
        TableState(CRASHED, {START: STARTING}),
    ),
)
LIVE = frozenset({IDLE, RUNNING, CHANGED})
