"""What one request may cost a server of ours, whichever it is (W34, docs/reference/limits.md)."""

from __future__ import annotations

from quiesce.fsm.ports.strict import MAX_NESTING

MIB = 1 << 20

# The head of a request: its first line and its headers. Nobody has shown a token by then.
HEAD_BYTES = 1 << 16
HEADERS = 256
HEAD_TIMEOUT_S = 30.0  # from its first byte
# Between two requests, and before the first: longer than clients keep idle connections, since a
# reused one should not be closed.
IDLE_TIMEOUT_S = 75

MESSAGE_BYTES = 1 * MIB  # a control message,
LISTS_BYTES = 64 * MIB  # and one that names rollouts
CALL_BYTES = 64 * MIB  # POST /run, a model call, a tool call
ROW_BYTES = 128 * MIB  # a token-capture row: some three million tokens with their logprobs
NESTING = MAX_NESTING  # lists and objects in each other: no snapshot holds more

# A body has this time, and a second more for each BODY_BYTES_PER_S of it that are here: networks
# may be slow, but not for ever.
BODY_TIMEOUT_S = 30.0
BODY_BYTES_PER_S = 1 << 16

DETAIL = 2000  # letters of an error that quotes what was sent

KEPT_BYTES = 512 * MIB  # of recent replies, in a policy or resource server

RUNS = 100_000  # of an agent server, at the same time
