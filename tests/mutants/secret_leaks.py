"""Safeguards against leaking tokens, keys, passwords and credentials."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SECRETS = "quiesce/util/secrets.py"
REQUEST_LOG = "quiesce/servers/resource/request_log.py"
OF_SECRETS = "tests/security/test_secrets.py"
OF_CREDENTIALS = "tests/security/test_credentials.py"
OF_TOKENS = (
    f"{OF_SECRETS}::test_a_token_that_is_invalid_in_a_header_is_refused_early_without_leaking_it"
)

# fmt: off
ROWS = (
    Safeguard("quiesce/util/secrets.py", "text != text.strip(_BLANK)", "False",
              "W29: a token with a line break is refused where it is given", OF_TOKENS),
    Safeguard("quiesce/util/secrets.py", "_INVALID_IN_HEADER.search(text)", "None",
              "W29: a token that no header can carry is refused where it is given", OF_TOKENS),
    Safeguard("participants/gym/client/actor.py", "bearer(value, name)",
              "pass",
              "W29: a remote actor is not created with an invalid token", OF_TOKENS),
    Safeguard("participants/gym/client/client.py", "({redacted_url(self.url)})", "({self.url})",
              "W29: errors name a server without its password",
              f"{OF_SECRETS}::test_client_errors_and_reprs_do_not_leak_a_url_password"),
    Safeguard("participants/gym/client/connections.py",
              "redacted(record.getMessage())", "record.getMessage()",
              "W29: the log of an HTTP library has no password",
              f"{OF_SECRETS}::test_a_url_password_is_sent_to_the_model_server_but_not_logged"),
    Safeguard("participants/gym/client/urls.py", "{_shown(text)!r} {problem}",
              "{text!r} {problem}",
              "W29: an invalid URL is not quoted with its password",
              f"{OF_SECRETS}::test_an_invalid_url_is_refused_without_leaking_its_password"),
    Safeguard("storage/bucket/requests.py", "redacted_url(place) if", "place if",
              "W29: errors name a bucket without the secret of its URL",
              f"{OF_SECRETS}::test_errors_redact_the_secret_in_a_bucket_url"),
    Safeguard("quiesce/query/locations.py", "redacted_url(str(argument))", "argument",
              "W29: a command quotes no secret of a URL",
              f"{OF_SECRETS}::test_errors_redact_the_secret_in_a_bucket_url"),
    Safeguard("quiesce/demo/spec.py", "opener=partial(os.open, mode=0o600)", "opener=None",
              "W29: a demo's tokens are readable by its owner alone",
              f"{OF_SECRETS}::test_the_demo_token_file_is_readable_only_by_its_owner"),
    Safeguard("quiesce/demo/supervisor.py", 'self.spec.servers[name] != "policy"', "False",
              "W29: a demo's tools do not get its Ray cluster's token",
              f"{OF_SECRETS}::test_a_demos_tools_cannot_join_its_cluster"),
    Safeguard("quiesce/servers/serve.py", "with listener, hidden_from_children(), ",
              "with listener, ",
              "W29: a tool's subprocesses do not inherit our secrets",
              f"{OF_SECRETS}::test_subprocesses_of_a_served_tool_do_not_inherit_quiesce_secrets"),
    Safeguard("quiesce/integrations/nemo_gym/wrapping.py", "with hidden_from_children():",
              "if True:",
              "W29: a stock server's subprocesses do not inherit our secrets",
              f"{OF_SECRETS}::test_subprocesses_of_a_stock_nemo_server_do_not_inherit_quiesce_secrets"),
    Safeguard(SECRETS, "threading.current_thread() is threading.main_thread()", "True",
              "W29: a server in a thread leaves the process's environment unchanged",
              f"{OF_SECRETS}::test_serving_in_a_thread_leaves_the_environment_unchanged"),
    Safeguard("quiesce/integrations/nemo_gym/wrapping.py", "token: str = field(repr=False)\n",
              "token: str\n",
              "W29: printing the settings reveals no token",
              f"{OF_SECRETS}::test_reprs_do_not_contain_secrets"),

    Safeguard(REQUEST_LOG, '"" if is_credential(name) else value', "value",
              "W23: a tool's key is not saved with the session",
              f"{OF_CREDENTIALS}::test_credentials_come_from_the_current_call_and_are_never_saved"),
    Safeguard(REQUEST_LOG, "value or credentials.get(name, value)", "value",
              "W23: a session is rebuilt with the current call's credentials",
              f"{OF_CREDENTIALS}::test_credentials_come_from_the_current_call_and_are_never_saved"),
    Safeguard("storage/journal/journal.py", "route = recorded_route(route)", "pass",
              "W9: credentials in a query string are never journaled",
              f"{OF_CREDENTIALS}::test_credentials_come_from_the_current_call_and_are_never_saved"),
    Safeguard("storage/journal/records.py", "recorded_route(self.route)  #",
              "self.route  #",
              "W9: older journals with credentials in a query string still replay",
              f"{OF_CREDENTIALS}::test_older_snapshots_that_contain_credentials_are_restored"),
)
# fmt: on
