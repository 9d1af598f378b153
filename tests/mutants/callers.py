"""Safeguards of who may call a Gym server, which requests it accepts, and what it reveals."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SERVERS = "quiesce/servers"
ADMISSION, ROUTES = f"{SERVERS}/http/admission.py", f"{SERVERS}/hold/routes.py"
OF_ROUTES = "tests/security/test_control_routes.py"
OF_RUN_TOKEN = "tests/security/test_run_token.py"
OF_ADMISSION = "tests/security/test_admission.py"
OF_REQUESTS = "tests/security/test_requests.py"
TLS, OF_TLS = "participants/gym/client/tls.py", "tests/security/test_tls.py"
OF_PAGES = "tests/security/test_web_pages.py"

# fmt: off
ROWS = (
    Safeguard(ADMISSION, "hmac.compare_digest(header, secret)", "True",
              "W26: control routes need the token",
              f"{OF_ROUTES}::test_every_route_and_method_needs_the_token"),
    Safeguard(f"{SERVERS}/runs/server.py",
              "self._run_admission.check(request, NO_RUN_TOKEN)  # before", "pass  # before",
              "W13: starting a rollout requires the token",
              f"{OF_RUN_TOKEN}::test_no_rollout_starts_without_the_run_token"),
    Safeguard(ROUTES, "if not (self.has_token or self.private):", "if False:",
              "W26: without a token, control routes are served only to this host",
              f"{OF_ADMISSION}::test_without_a_token_a_non_local_server_has_no_control_routes"),
    Safeguard(f"{SERVERS}/http/listening.py", "folder.st_mode & 0o077", "False",
              "W26: access to a Unix socket is restricted by its folder's permissions",
              f"{OF_ADMISSION}::test_a_unix_sockets_folder_must_be_private_to_its_owner"),
    Safeguard(ADMISSION, "if any(name in request.headers for name in _BROWSER_HEADERS):", "if False:",
              "W27: requests from web pages are refused",
              f"{OF_ADMISSION}::test_a_web_page_may_not_call"),
    Safeguard(ADMISSION, "not _has_loopback_host(request)", "False",
              "W27: a host name used for DNS rebinding is refused",
              f"{OF_ADMISSION}::test_a_foreign_host_name_that_resolves_to_localhost_is_refused"),
    Safeguard(ROUTES, "self._guarded = SameOrigin(self._serve)", "self._guarded = self._serve",
              "W27: a cross-origin page cannot call a model or a tool",
              f"{OF_PAGES}::test_cross_origin_requests_are_refused"),
    Safeguard("quiesce/servers/http/admission.py", "elif site is not None and site not in _OWN:", "elif False:",
              "W27: a cross-origin page's links and images are refused",
              f"{OF_PAGES}::test_cross_origin_requests_are_refused"),
    Safeguard("quiesce/servers/http/admission.py", "own = site in _OWN", "own = True",
              "W27: the browser's headers decide whether a request is cross-origin",
              f"{OF_PAGES}::test_cross_origin_requests_are_refused"),
    Safeguard("quiesce/servers/http/admission.py", "not _is_local(host)", "False",
              "W27: on loopback a name that others can own is refused",
              f"{OF_PAGES}::test_on_loopback_only_host_names_that_an_attacker_cannot_own_are_accepted"),
    Safeguard(f"{SERVERS}/http/listening.py", "app = SameOrigin(app)", "pass",
              "W27: a web page cannot write capture rows",
              f"{OF_PAGES}::test_a_web_page_cannot_write_capture_rows"),
    Safeguard(f"{SERVERS}/serve.py", "is_loopback(listener.getsockname()[0])", "False",
              "W27: `serve` knows where it listens",
              f"{OF_PAGES}::test_serve_on_loopback_checks_the_host_and_origin_headers"),
    Safeguard(f"{SERVERS}/serve.py", 'f"{host}:{port}", ', "",
              "W27: a server accepts its configured host name",
              f"{OF_PAGES}::test_the_host_name_passed_to_serve_is_accepted"),
    Safeguard(TLS, "context.verify_mode = ssl.CERT_REQUIRED", "pass",
              "W33: a server requires a client certificate",
              f"{OF_TLS}::test_every_client_presents_its_certificate"),
    Safeguard(TLS, "first.sni_callback = take_newest", "pass",
              "W33: a running server reloads its renewed certificate",
              f"{OF_TLS}::test_a_renewed_certificate_is_used_without_a_restart"),
    Safeguard(TLS, "if advice := _advice(text):", "if advice := False:",
              "W33: an error says what to do",
              f"{OF_TLS}::test_a_tls_error_explains_what_is_wrong_with_the_server"),
    Safeguard("participants/gym/client/connections.py", "        tls.check()\n", "",
              "W33: an invalid TLS file is refused at startup",
              f"{OF_TLS}::test_invalid_certificate_files_are_refused_at_startup"),
    Safeguard(f"{SERVERS}/serve.py", "config.ssl = context", "pass",
              "W33: `serve` speaks https",
              f"{OF_TLS}::test_serve_uses_https_and_requires_client_certificates"),
    Safeguard(f"{SERVERS}/http/asgi.py", "content_type != \"application/json\"", "False",
              "W27: content types that an HTML form can send are refused",
              f"{OF_REQUESTS}::test_other_content_types_are_refused"),
    Safeguard(f"{SERVERS}/policy/upstream.py",
              'self._url_of(request)',
              'request.scope["path"]',
              "W28: only the configuration determines which upstream is called",
              f"{OF_REQUESTS}::test_a_policy_server_only_calls_its_upstream"),
    Safeguard(f"{SERVERS}/hold/part.py", "os.path.relpath(path, root)",
              "path",
              "W29: errors name paths below the root",
              f"{OF_REQUESTS}::test_errors_and_logs_do_not_leak_tokens_prompts_or_paths"),
    Safeguard("quiesce/util/strict.py", "<= MAX_SHOWN", "<= 10_000",
              "W29: an error does not quote a prompt",
              f"{OF_REQUESTS}::test_errors_and_logs_do_not_leak_tokens_prompts_or_paths"),
)
# fmt: on
