"""The size and time limits that all our servers apply (W34, docs/reference/limits.md)."""

from __future__ import annotations

import sys

from quiesce.util.strict import MAX_NESTING

MIB = 1 << 20

# The head of a request is its first line and its headers. It is read before authentication.
HEAD_BYTES = 1 << 16
HEADERS = 256
HEAD_TIMEOUT_S = 30.0  # from its first byte
# The wait before the first request and between requests. It is longer than clients keep idle
# connections, so that the server does not close one that is being reused.
IDLE_TIMEOUT_S = 75

MESSAGE_BYTES = 1 * MIB  # a control message
LISTS_BYTES = 64 * MIB  # a control message that lists rollouts
CALL_BYTES = 64 * MIB  # a model call or a tool call
# A request that brings a rollout's journal or session. A limit would decide what is restored, and
# protect nothing: the caller is admitted before the body is read, and may send pickles.
STATE_BYTES = sys.maxsize
ROW_BYTES = 128 * MIB  # a token-capture row: some three million tokens with their logprobs
NESTING = MAX_NESTING  # the depth of nested lists and objects; a snapshot cannot hold more

# A body gets this time, plus one second for each BODY_BYTES_PER_S that have arrived. That allows a
# slow network, but not an endless wait.
BODY_TIMEOUT_S = 30.0
BODY_BYTES_PER_S = 1 << 16

DETAIL = 2000  # the most characters in an error message that quotes the request

KEPT_BYTES = 512 * MIB  # the cache of recent replies in a policy or resource server

RUNS = 100_000  # concurrent runs on one agent server
