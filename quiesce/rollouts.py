"""Read the histories of saved rollouts, and fork them on running servers."""

from quiesce._query.search import read
from quiesce.participants.histories.conversation import conversation
from quiesce.participants.histories.history import History
from quiesce.participants.histories.runner import Runner
from quiesce.storage.journal.model_apis.api import ToolCall

__all__ = ["History", "Runner", "ToolCall", "conversation", "read"]
