"""Read the histories of saved rollouts, and fork them on running servers."""

from quiesce.models.apis.api import ToolCall
from quiesce.participants.histories.conversation import conversation
from quiesce.participants.histories.history import History
from quiesce.participants.histories.runner import Runner
from quiesce.query.search import read

__all__ = ["History", "Runner", "ToolCall", "conversation", "read"]
