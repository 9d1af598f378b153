"""Safeguards of the actor that calls the Gym servers (specs/wire.md, A1 to A13)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

ACTOR = "participants/gym/client/actor.py"
CLIENT = "participants/gym/client/client.py"
TOPOLOGY = "participants/gym/client/topology.py"
MERGE = "participants/gym/protocol/merge.py"
PARTICIPANT = "participants/gym/participant.py"
OF_ACTOR = "tests/unit/participants/gym/client/test_actor.py"
OF_CLIENT = "tests/unit/participants/gym/client/test_client.py"
OF_PARTICIPANT = "tests/unit/participants/gym/test_participant.py"

# fmt: off
ROWS = (
    Safeguard(ACTOR, "for kind in wire.STOP_ORDER:", "for kind in wire.OPEN_ORDER:",
              "A1: servers stop in the declared order",
              f"{OF_ACTOR}::test_prepare_goes_policy_agent_resource_and_resources_drain_last"),
    Safeguard(ACTOR, "self._held_servers.add(message.fence, server.name)",
              "await self._client.operate(operation, server, timed); "
              "self._held_servers.add(message.fence, server.name)",
              "A2: a server is released even if its prepare got no answer",
              f"{OF_ACTOR}::test_a_server_whose_prepare_response_was_lost_is_released_too"),
    Safeguard(ACTOR, "left_s() / kinds_left", "left_s()",
              "A3: an unresponsive server leaves time to release the others",
              f"{OF_ACTOR}::test_an_unresponsive_kind_of_server_leaves_time_to_release_the_others"),
    Safeguard(ACTOR, "frozenset[str]() if message.activate else ALREADY_RELEASED", "ALREADY_RELEASED",
              "A4: an expired hold does not count as activated",
              f"{OF_ACTOR}::test_an_expired_hold_is_released_for_a_save_but_not_activated_for_a_restore"),
    Safeguard(CLIENT, "group.create_task(call)",
              "group.create_task(asyncio.wait_for(asyncio.shield(call), None))",
              "A5: the first failure cancels the other calls",
              f"{OF_CLIENT}::test_gather_or_cancel_raises_the_first_failure_and_cancels_the_rest"),
    Safeguard(CLIENT, "if pause_s is None:", "if True:",
              "A6: a control message is retried after a broken connection",
              f"{OF_CLIENT}::test_a_request_is_resent_when_its_response_is_lost"),
    Safeguard(ACTOR, "if names := merge.blockers(reports):", 'if names := "":',
              "A7: a drain that times out names the rollouts it waited for",
              f"{OF_ACTOR}::test_not_parked_names_servers_and_rollouts"),
    Safeguard(ACTOR, "merge.drop_false_lineage_lost(", "dict(",
              "A8: a history is lost only if no policy server has it",
              f"{OF_ACTOR}::test_a_history_that_one_policy_server_has_is_not_lost"),
    Safeguard(MERGE, "wire.REVISION_MISMATCH: revision_mismatches(reports, out),", "",
              "A8: a rollout whose session has the wrong revision is left out",
              f"{OF_ACTOR}::test_a_mismatched_session_marks_its_rollout_for_recovery"),
    Safeguard(PARTICIPANT, 'await self._stage(restore, "", (), merge.SavedFacts())', "pass",
              "A9: a start from nothing closes older runs",
              f"{OF_PARTICIPANT}::test_a_start_from_nothing_closes_older_runs_and_leaves_servers_open"),
    Safeguard(TOPOLOGY, "if workers != 1:", "if False:",
              "A10: a server with several workers is refused",
              f"{OF_ACTOR}::test_a_server_that_cannot_be_saved_is_reported_with_the_reason"),
    Safeguard(ACTOR, "capabilities.instance == holders.get(name)", "name in holders",
              "A13: a restarted server is asked for its capabilities again",
              f"{OF_ACTOR}::test_the_capabilities_of_a_held_server_are_cached"),
)
# fmt: on
