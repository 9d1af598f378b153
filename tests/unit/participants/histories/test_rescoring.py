"""The journal from which a rollout is scored again."""

from attrs import evolve

from quiesce.models.trained_models import TrainedModels
from quiesce.participants.histories.history import History
from quiesce.participants.histories.rescoring import repeats_every_turn, until_last_reply
from quiesce.storage.journal.journal import STEP, Entry, as_unused, new_record
from quiesce.storage.journal.records import decode_journal
from quiesce.util.reply import Reply

JUDGE = "http://judge"


def journal_of(*servers):
    entries = [
        Entry(number, server, "POST", "/", "", outcome=Reply(200, (), b"{}"))
        for number, server in enumerate(servers, 1)
    ]
    turn = {"call": "call-1", "row": "r/call-1"}
    entries = [evolve(e, **turn) if e.server == "policy" else e for e in entries]
    return evolve(new_record("loop"), entries=tuple(entries))


def test_only_the_judges_after_the_last_reply_are_not_run_again():
    journal = journal_of("policy", "tool", "policy", JUDGE, STEP, JUDGE)
    history = History(rollout_id="r", journal=journal)
    for reruns_tools, kept in [(False, [1, 2, 3, 4]), (True, [1, 3, 4])]:
        past, has_tools = until_last_reply(
            history, {}, TrainedModels(), reruns_tools=reruns_tools, is_outdated=lambda _: False
        )
        entries = decode_journal(past["journal"]).entries
        assert [entry.number for entry in entries if not entry.unused] == kept
        assert has_tools != reruns_tools


def test_a_replay_must_repeat_every_turn():
    recorded = journal_of("policy", "policy", JUDGE)
    first, second, _ = recorded.entries
    replays = [(first, second), (first,), (first, as_unused(second))]
    assert [
        repeats_every_turn(evolve(recorded, entries=entries), recorded, TrainedModels())
        for entries in replays
    ] == [True, False, False]
