"""The data plane on TransferQueue and Ray (extra `tq`).

Import this package before `transfer_queue` itself, which reads the environment variables below at
import time. Values that are already set take precedence.
"""

import os

# The default of 8 serialization threads causes a warning per put on hosts with fewer cores.
os.environ.setdefault("TQ_NUM_THREADS", "2")
# How many seconds a client waits for a storage unit, which must exceed the longest save. quiesce's
# own timeouts are shorter, so they are the ones that take effect.
os.environ.setdefault("TQ_SIMPLE_STORAGE_SEND_RECV_TIMEOUT", "600")
os.environ.setdefault("TQ_LOGGING_LEVEL", "WARNING")
# Ray contacts its usage statistics server at startup, which takes 10 s without a network.
os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
