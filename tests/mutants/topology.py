"""Safeguards of a restore onto another number of servers (R10)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

PLACES = "participants/gym/protocol/placement.py"
TOPOLOGY = "participants/gym/client/topology.py"
PARTICIPANT = "participants/gym/participant.py"
PARTS = "quiesce/servers/hold/part.py"
NEIGHBOURS = "quiesce/servers/runs/service_router.py"
LEDGER = "quiesce/servers/policy/ledger.py"
RESTORING = "participants/controller/restoring.py"
TESTS = "tests/unit/participants/gym/client/test_topology.py"
GOES_ON = f"{TESTS}::test_every_rollout_continues_from_where_it_was_saved"
REFUSED = f"{TESTS}::test_an_incompatible_topology_is_refused_before_any_server_is_fenced"
OF_PLACES = "tests/unit/participants/gym/protocol/test_placement.py"

# fmt: off
ROWS = (
    Safeguard(PLACES, "saved.keys() == set(now)", "True",
              "A11: if the replicas changed, each one reads the parts of all",
              GOES_ON),
    Safeguard(PARTS, "not stage.among or placement.home(rollout_id, stage.among) == name", "True",
              "R10: a rollout has exactly one home replica",
              GOES_ON),
    Safeguard(PARTS, "if rollout_id in without:", "if False:",
              "R10: two servers' copies of a rollout are not merged on one server",
              f"{TESTS}::test_a_rollout_that_two_agents_claimed_starts_over_on_one"),
    Safeguard(NEIGHBOURS, "placement.home(rollout_id, replicas)",
              "replicas[0]",
              "W22: a call goes to where the rollout's state is",
              GOES_ON),
    Safeguard(LEDGER, "(ledger is None and line.last_committed_model_call_id is None)", "False",
              "R10: a rollout that has not called a policy server yet is not lost",
              "tests/unit/quiesce/servers/policy/test_server.py::test_only_the_turns_that_the_index_names_are_saved"),
    Safeguard(RESTORING, "if part is not None and part[\"server\"] in replicas:", "if False:",
              "R10: a rollout continues on the agent server that staged it",
              GOES_ON),
    Safeguard(TOPOLOGY, 'if capabilities.isolation == "shared" and', "if False and",
              "R10: shared state is not distributed",
              f"{REFUSED}[shared_state]"),
    Safeguard(TOPOLOGY, "if capabilities.format_version != 1:", "if False:",
              "R10: sessions of another version are refused before they are read",
              f"{REFUSED}[another_codec]"),
    Safeguard(TOPOLOGY, "if theirs != ours and", "if False and",
              "R10: agent servers and the trainer place rollouts among the same replicas",
              f"{OF_PLACES}::test_an_agent_server_must_call_the_replicas_that_the_trainer_lists"),
    Safeguard(PARTICIPANT, "if differ := ours ^ staged:", "if differ := set():",
              "A12: the process that takes over reaches every staged server",
              f"{TESTS}::test_the_process_that_takes_over_a_restore_must_list_the_same_servers"),
)
# fmt: on
