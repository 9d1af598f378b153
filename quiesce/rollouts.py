"""Read the histories of saved rollouts, and fork them on running servers."""

from quiesce.finding.search import read
from quiesce.participants.gym.servers.policy.formats.reply_format import ToolCall
from quiesce.participants.histories.conversation import conversation
from quiesce.participants.histories.history import History
from quiesce.participants.histories.runner import Runner

__all__ = ["History", "Runner", "ToolCall", "conversation", "read"]
