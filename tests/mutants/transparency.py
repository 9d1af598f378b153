"""Safeguards that keep an agent's keys, files and calls as they are without quiesce."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

PATCHES = "quiesce/_replay/patches"
SETTINGS = "tests/jobs/test_worker_settings.py"

# fmt: off
ROWS = (
    Safeguard("quiesce/_servers/agent/server.py", "external.migrated(plan.journal)",
              "plan.journal", "W73: a released episode keeps its replies",
              "tests/released/test_episode.py::test_a_released_episode_keeps_its_turns_and_its_untrained_replies"),
    Safeguard("quiesce/jobs/workers/variables.py", " and is_below(url, self.urls)", "",
              "W74: the model's key goes only to the model",
              f"{SETTINGS}::test_each_key_goes_only_to_its_own_server"),
    Safeguard("quiesce/jobs/workers/proxies.py", "add_hook(note)", "pass",
              "W75: the job follows the client's choice of proxy",
              f"{SETTINGS}::test_calls_use_the_proxy_exactly_if_the_agents_client_would"),
    Safeguard(f"{PATCHES}/sockets.py", "if _begins_call(connection, head):", "if False:",
              "W76: a request on a blocking socket is recorded",
              f"tests/unit/{PATCHES}/test_sockets.py::test_a_pooled_connection_serves_whichever_rollout_writes_to_it"),
    Safeguard(f"{PATCHES}/side_effects.py", "sys.addaudithook(_on_audit_event)", "pass",
              "H29: a process is noticed",
              f"tests/unit/{PATCHES}/test_side_effects.py::test_a_note_names_the_program_without_its_arguments"),
    Safeguard("quiesce/jobs/cluster/upload.py", "elif _has_modules(entry) and", "elif False and",
              "C10: a package is uploaded with its data",
              "tests/unit/quiesce/jobs/cluster/test_upload.py::test_a_package_arrives_with_its_data_and_whatever_stays_is_named"),
)
# fmt: on
