"""Safeguards of the sessions of NeMo Gym's servers."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

NEMO = "quiesce/integrations/nemo_gym"
OF_SESSIONS = f"tests/unit/{NEMO}/test_sessions.py"

# fmt: off
ROWS = (
    Safeguard(f"{NEMO}/sessions.py", "if unowned := self.inventory.unowned_changes():", "if unowned := ():",
              "W40: no rollout continues without state that may be its own",
              f"{OF_SESSIONS}::test_state_that_is_not_keyed_by_session_is_refused_by_name"),
    Safeguard(f"{NEMO}/sessions.py", "scope[_REPORT] = report", "pass",
              "W40: a session is seen behind middleware that copies the scope",
              f"{OF_SESSIONS}::test_a_set_of_session_ids_is_saved"),
    Safeguard("quiesce/integrations/nemo_gym/inventory.py", "and reads_sessions(stock)", "and False",
              "W40: a server's name does not prove that it is stateless",
              f"{OF_SESSIONS}::test_a_stateless_server_that_was_given_sessions_saves_them"),
    Safeguard(f"{NEMO}/inventory.py", "if not self._stale:", "if self._at_start is not None:",
              "W40: a server's state is re-examined after a call",
              f"{OF_SESSIONS}::test_a_reassigned_dictionary_is_saved_with_its_current_contents"),
)
# fmt: on
