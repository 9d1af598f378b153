"""Safeguards of a job on a cluster."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

NETWORK = "quiesce/jobs/cluster/network.py"
APPENDER = "quiesce/jobs/cluster/rows.py"
TRANSFER = "storage/parts/transfer.py"
OF_NETWORK = "tests/unit/quiesce/jobs/cluster/test_network.py"
OF_TRANSFER = "tests/unit/storage/parts/test_transfer.py"
OF_FAN_OUT = "tests/unit/participants/gym/client/test_fan_out.py"
OF_APPENDER = "tests/unit/quiesce/jobs/cluster/test_rows.py"
OF_PARTS = "tests/unit/quiesce/jobs/cluster/test_parts.py"

# fmt: off
ROWS = (
    Safeguard(NETWORK, ".abort()", ".aclose()",
              "C1: a call to a server that has moved does not hang",
              f"{OF_NETWORK}::test_a_call_in_flight_fails_when_its_server_leaves_the_table"),
    Safeguard(NETWORK, "not hmac.compare_digest(token, self._token.encode())", "False",
              "C2: every route needs the job's token",
              f"{OF_NETWORK}::test_a_request_without_the_token_is_refused"),
    Safeguard(NETWORK, "sender not in self._relays or ", "",
              "C2: the servers of a replaced relay are locked out",
              f"{OF_NETWORK}::test_a_replaced_relay_gets_a_connection_error"),
    Safeguard(NETWORK, "if HEADER in response.headers:", "if False:",
              "C2: an agent never receives a refusal as its tool's reply",
              f"{OF_NETWORK}::test_a_server_that_has_taken_anothers_port_refuses_its_calls"),
    Safeguard(TRANSFER, "download.digest.hexdigest() != name", "False",
              "C3: a copied file has the digest that its writer reported",
              f"{OF_TRANSFER}::test_a_damaged_file_is_refused_and_not_retained"),
    Safeguard("quiesce/jobs/lifecycle/weights.py", "if now_s() >= end_s:", "if True:",
              "C4: a weight update waits for a policy server that restarts",
              "tests/jobs/test_job.py::test_a_weight_update_waits_for_a_policy_server_that_restarts"),
    Safeguard("participants/gym/client/client.py", "if refusal.code == wire.IO_ERROR:", "if False:",
              "C5: a write that failed is not repeated directly",
              f"{OF_FAN_OUT}::test_a_write_that_failed_behind_a_relay_is_not_repeated"),
    Safeguard("participants/gym/client/policy_index.py", "owners[-1] in self._were_lost", "False",
              "C6: a policy server is told of the rollouts that have moved to it",
              f"{OF_FAN_OUT}::test_a_policy_server_is_sent_every_rollout_that_may_have_called_it"),
    Safeguard("storage/bucket/direct.py", 'bucket.read("root.json") != self.identity', "False",
              "C7: a node uploads only to the trainer's own bucket",
              "tests/unit/storage/bucket/test_direct.py::test_a_node_that_sees_another_bucket_cannot_open_an_uploader"),
    Safeguard("storage/folder/draft.py", " if f.path.startswith(folders)", "",
              "C8: the seal still checks the other parts",
              f"{OF_PARTS}::test_only_a_reported_part_is_sealed_without_checking_its_files"),
    Safeguard("participants/data_plane/log_participant.py", "].copy()", "]",
              "C9: rows that change after the release are saved as they were at the cut",
              f"{OF_PARTS}::test_the_rows_are_saved_and_checked_as_they_were_at_the_cut"),
    Safeguard(APPENDER, " or number <= self._last_batch[relay]", "",
              "C11: a late batch overwrites no newer row",
              f"{OF_APPENDER}::test_a_late_batch_overwrites_no_newer_row"),
    Safeguard(APPENDER, "self._last_batch = {relay", "self._last_batch |= {relay",
              "C11: a replaced relay writes no row",
              f"{OF_APPENDER}::test_a_relay_writes_only_while_it_is_admitted"),
    Safeguard("participants/gym/client/failover.py", " and await self._reset_stale_caches(server)", "",
              "U11: a policy server that missed an update resets its caches before it is used",
              "tests/jobs/test_job.py::test_a_policy_server_that_missed_an_update_resets_its_cache_on_recovery"),
)
