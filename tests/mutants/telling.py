"""Safeguards of secrets: tokens, keys, passwords and credentials are told to nobody."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SECRETS = "fsm/ports/secrets.py"
REQUEST_LOG = "participants/gym/servers/resource/request_log.py"
OF_SECRETS = "tests/security/test_secrets.py"
OF_CREDENTIALS = "tests/security/test_credentials.py"
OF_TOKENS = f"{OF_SECRETS}::test_a_token_that_could_not_be_sent_is_refused_at_once_and_not_said"

# fmt: off
ROWS = (
    Safeguard("fsm/ports/secrets.py", "text != text.strip(_BLANK)", "False",
              "W29: a token with a line break is refused where it is given", OF_TOKENS),
    Safeguard("fsm/ports/secrets.py", "_INVALID_IN_HEADER.search(text)", "None",
              "W29: a token that no header can carry is refused where it is given", OF_TOKENS),
    Safeguard("participants/gym/client/actor.py", "bearer(value, name)",
              "pass",
              "W29: a remote actor is not created with an invalid token", OF_TOKENS),
    Safeguard("participants/gym/client/client.py", "({redacted_url(self.url)})", "({self.url})",
              "W29: errors name a server without its password",
              f"{OF_SECRETS}::test_no_error_of_the_trainers_side_says_a_password"),
    Safeguard("participants/gym/client/connections.py",
              "redacted(record.getMessage())", "record.getMessage()",
              "W29: the log of an HTTP library has no password",
              f"{OF_SECRETS}::test_a_model_server_gets_its_password_and_no_log_does"),
    Safeguard("participants/gym/client/urls.py", "{_shown(text)!r} {problem}",
              "{text!r} {problem}",
              "W29: an invalid URL is not quoted with its password",
              f"{OF_SECRETS}::test_what_is_no_url_is_refused_without_its_password"),
    Safeguard("storage/bucket/requests.py", "redacted_url(place) if", "place if",
              "W29: errors name a bucket without the secret of its URL",
              f"{OF_SECRETS}::test_the_url_of_a_bucket_is_told_without_its_secret"),
    Safeguard("quiesce/_query/locations.py", "redacted_url(str(argument))", "argument",
              "W29: a command quotes no secret of a URL",
              f"{OF_SECRETS}::test_the_url_of_a_bucket_is_told_without_its_secret"),
    Safeguard("quiesce/demo/spec.py", "opener=partial(os.open, mode=0o600)", "opener=None",
              "W29: a demo's tokens are readable by its owner alone",
              f"{OF_SECRETS}::test_only_its_owner_reads_the_tokens_of_a_demo"),
    Safeguard("quiesce/demo/supervisor.py", 'self.spec.servers[name] != "policy"', "False",
              "W29: a demo's tools do not get its Ray cluster's token",
              f"{OF_SECRETS}::test_a_demos_tools_cannot_join_its_cluster"),
    Safeguard("participants/gym/servers/serve.py", "with listener, hidden_from_children(), ",
              "with listener, ",
              "W29: a tool's subprocesses do not inherit our secrets",
              f"{OF_SECRETS}::test_what_a_served_tool_starts_does_not_find_our_secrets"),
    Safeguard("participants/gym/servers/nemo/wrapping.py", "with hidden_from_children():",
              "if True:",
              "W29: a stock server's subprocesses do not inherit our secrets",
              f"{OF_SECRETS}::test_what_a_stock_server_starts_does_not_find_our_secrets"),
    Safeguard(SECRETS, "threading.current_thread() is threading.main_thread()", "True",
              "W29: a server in a thread leaves the process's environment unchanged",
              f"{OF_SECRETS}::test_a_server_beside_other_work_leaves_the_environment_alone"),
    Safeguard("participants/gym/servers/nemo/wrapping.py", "token: str = field(repr=False)\n",
              "token: str\n",
              "W29: printing the settings reveals no token",
              f"{OF_SECRETS}::test_nobody_who_prints_an_object_prints_its_secrets"),

    Safeguard(REQUEST_LOG, '"" if is_credential(name) else value', "value",
              "W23: a tool's key is not saved with the session",
              f"{OF_CREDENTIALS}::test_credentials_are_those_of_the_present_call_and_in_no_snapshot"),
    Safeguard(REQUEST_LOG, "value or credentials.get(name, value)", "value",
              "W23: a session is rebuilt with the current call's credentials",
              f"{OF_CREDENTIALS}::test_credentials_are_those_of_the_present_call_and_in_no_snapshot"),
    Safeguard("participants/rollouts/journal.py", "route = without_credentials(route)", "pass",
              "W9: credentials in a query string are never journaled",
              f"{OF_CREDENTIALS}::test_credentials_are_those_of_the_present_call_and_in_no_snapshot"),
    Safeguard("participants/rollouts/records.py", "without_credentials(self.route)  #",
              "self.route  #",
              "W9: older journals with credentials in a query string still replay",
              f"{OF_CREDENTIALS}::test_snapshots_of_releases_that_kept_them_are_restored"),
)
# fmt: on
