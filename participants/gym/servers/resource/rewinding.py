"""Rewinds a session to a point from which its agent can send the later calls again (L5)."""

from __future__ import annotations

import copy
import hashlib

from quiesce.participants.gym.protocol import recovery
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.resource.codec_adapter import CodecAdapter
from quiesce.participants.gym.servers.resource.request_log import RequestLog
from quiesce.participants.gym.servers.resource.sessions import Session

CHAIN_LETTERS = 16
_OF_THE_MOMENT = frozenset({"date", "content-length", recovery.CHAIN})


def chained(before: str, asked: str, reply: Reply) -> Reply:
    """Return the reply to a mutation, with the session's next chain digest in a header.

    Two histories can reach the same revision, and only the chain tells them apart.
    """
    headers = [pair for pair in reply.headers if pair[0] not in _OF_THE_MOMENT]
    digest = hashlib.sha256(repr((before, asked, reply.status, headers)).encode())
    digest.update(reply.body)
    return with_chain(reply, digest.hexdigest()[:CHAIN_LETTERS])


def with_chain(reply: Reply, chain: str) -> Reply:
    """Return the reply with this digest of the session's history in a header."""
    headers = [pair for pair in reply.headers if pair[0] != recovery.CHAIN]
    return Reply(reply.status, (*headers, (recovery.CHAIN, chain)), reply.body)


def rewind(
    rollout_id: str, session: Session, spare: Session | None, limit: int, states: CodecAdapter
) -> bool:
    """Rewind the session to revision `limit` or earlier, and return whether it changed.

    It gets the newest state that qualifies: its current one, the saved `spare`, or an empty one.
    """
    if spare is not None and (spare.lineage != session.lineage or spare.revision > limit):
        spare = None
    if (spare.revision if spare else 0) <= session.revision <= limit and not session.uncertain:
        return False
    states.drop(rollout_id)
    session.begin_anew(session.run, session.lineage)
    session.note_rewind()
    if spare is not None and states.puts(rollout_id, copy.deepcopy(spare.state)):
        session.revision, session.chain = spare.revision, spare.chain
        session.answers.update(spare.answers)
        session.log = RequestLog(spare.log.record().saved())
    return True
