"""Lists every function of another package that a job's workers and tools replace, and why.

A test compares this table with what it finds in real processes. Before you add to it, prefer to
let a rollout start over. httpx2 gets the patches of httpx.

Besides these, a worker adds an audit hook, two callbacks of the garbage collector, import hooks for
NumPy, aiohttp, urllib3 and native clients, and `RunAwareMixin` to its event loop. asyncio and
logging keep the real `time`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class PatchGroup(NamedTuple):
    """The functions that are replaced for one reason.

    Attributes:
        names: For each module or class, its functions, separated by spaces. `*` stands for all
            that use the module's global generator, which differ between its releases.
        condition: When they are replaced, unless that is always so once their package is in use.
    """

    reason: str
    names: Mapping[str, str]
    condition: str = ""


_REQUESTS = "get post put patch delete head options execute stream"
# The clients whose connections Python cannot see, each with the methods that every use passes.
NATIVE_CLIENTS = {
    "curl_cffi.aio.AsyncCurl": "add_handle",
    "curl_cffi.curl.Curl": "perform",
    "grpc._channel._StreamStreamMultiCallable": "__call__",
    "grpc._channel._StreamUnaryMultiCallable": "__call__ with_call future",
    "grpc._channel._UnaryStreamMultiCallable": "__call__",
    "grpc._channel._UnaryUnaryMultiCallable": "__call__ with_call future",
    "grpc.aio._call.Call": "__init__",
    "psycopg.AsyncConnection": "wait",
    "psycopg.Connection": "wait",
    "psycopg2.extensions.cursor": "execute executemany callproc copy_expert copy_from",
    "pycurl.Curl": "perform perform_rb perform_rs",
    "pyqwest.Client": _REQUESTS,
    "pyqwest.HTTPTransport": "execute",
    "pyqwest.SyncClient": _REQUESTS,
    "pyqwest.SyncHTTPTransport": "execute_sync",
    "zmq.sugar.socket.Socket": "send",
}

PATCHES = (
    PatchGroup(
        "Clocks lag while a rollout catches up, and a replayed tool repeats its readings.",
        {
            "time": "time time_ns monotonic monotonic_ns perf_counter perf_counter_ns "
            "gmtime localtime ctime strftime",
            "datetime.datetime": "now utcnow",
            "datetime.date": "today",
        },
    ),
    PatchGroup(
        "Pauses extend the time limits in a thread's own event loop.",
        {"asyncio.BaseEventLoop": "call_at"},
    ),
    PatchGroup(
        "A replay repeats random numbers and ids, and no rollout disturbs another's seed.",
        {
            "random": "* _urandom",
            "random.Random": "seed",
            "numpy.random": "*",
            "numpy.random.bit_generator": "randbits",
            "os": "urandom",
            "uuid": "uuid1 uuid6 uuid7",
        },
    ),
    PatchGroup(
        "A replay repeats the names of temporary files.",
        {"tempfile": "_Random _get_candidate_names _sanitize_params mktemp"},
    ),
    PatchGroup(
        "Tasks start in the given order, and not in that of their addresses.",
        {"asyncio": "as_completed", "asyncio.tasks": "as_completed"},
    ),
    PatchGroup(
        "The calls of an agent's own clients are recorded, and other connections are noticed.",
        {
            "httpx.Client": "_transport_for_url",
            "httpx.AsyncClient": "_transport_for_url",
            "aiohttp.BaseConnector": "connect",
            "asyncio": "open_connection",
            "websockets.asyncio.client.connect": "__init__ __await__",
            "socket": "getaddrinfo",
            "socket.socket": "connect send sendall sendmsg sendfile recv recv_into getpeername "
            "shutdown close",
            "ssl.SSLSocket": "connect send sendall recv recv_into do_handshake getpeercert",
            "ssl.SSLContext": "wrap_socket",
            "ssl.SSLObject": "write",
        },
    ),
    PatchGroup(
        "LiteLLM's Messages calls go through httpx, and not through its client in Rust.",
        {"litellm.rust_bridge.host.http_transport": "sends_through_python"},
        condition="LiteLLM is imported.",
    ),
    PatchGroup(
        "A call to a judge that fails to connect is known as such, although it was never written.",
        {"http.client.HTTPConnection": "request", "urllib3.HTTPConnectionPool": "urlopen"},
    ),
    PatchGroup(
        "A recorded response has the `elapsed` and the raw stream of one from a socket.",
        {"httpx.Cookies": "extract_cookies", "httpx.Response": "iter_raw aiter_raw"},
    ),
    PatchGroup(
        "A call is cheap, and its request is freed without the garbage collector.",
        {"httpx._client.BoundAsyncStream": "__init__ aclose", "httpx._urls": "urlparse"},
    ),
    PatchGroup(
        "The model calls of tools and steps wait for a weight update (U6).",
        {
            "httpx.Client": "send",
            "httpx.AsyncClient": "send",
            "aiohttp.ClientSession": "_request",
            "http.client.HTTPConnection": "putrequest getresponse",
        },
    ),
    PatchGroup(
        "Work in a thread or a pool belongs to the rollout that has started it.",
        {
            "threading.Thread": "start",
            "concurrent.futures.ThreadPoolExecutor": "submit",
            "anyio.to_thread": "run_sync",
            "multiprocessing.pool.Pool": "apply_async _guarded_task_generation",
            "subprocess.Popen": "__init__",
        },
    ),
    PatchGroup(
        "A cancelled rollout stops waiting for an anyio thread.",
        {"anyio._backends._asyncio.WorkerThreadPool": "submit"},
        condition="The agent uses a thread of anyio 4.17 or later.",
    ),
    PatchGroup(
        "A thread's wait is not taken for work, and does not hang the event loop.",
        {"threading": "_allocate_lock", "threading.Thread": "join"},
    ),
    PatchGroup(
        "A thread's idle event loop is not taken for work.",
        {"selectors.DefaultSelector": "select"},
    ),
    PatchGroup(
        "Each rollout has its own signal handlers and alarm.",
        {
            "signal": "signal getsignal alarm setitimer getitimer raise_signal",
            "os": "kill",
            "math_verify.utils": "timeout",
        },
    ),
    PatchGroup(
        "A sleep may be a poll for another rollout, and an alarm interrupts it.",
        {"time": "sleep"},
    ),
    PatchGroup(
        "Once a thread has set an alarm, that interrupts its waits.",
        {
            "selectors.PollSelector": "select",
            "subprocess.Popen": "wait communicate",
        },
    ),
    PatchGroup(
        "Effects that a restore repeats are noticed where Python has no audit event.",
        {
            "os": "open mkfifo mknod",
            "multiprocessing.process.BaseProcess": "start",
            "multiprocessing.pool.Pool": "_check_running",
            "concurrent.futures.ProcessPoolExecutor": "submit map",
            "sqlite3.Connection": "execute executemany executescript",
            "sqlite3.Cursor": "execute executemany executescript",
            "dbm.gnu": "open",
            "dbm.ndbm": "open",
        },
    ),
    PatchGroup(
        "The connections of native clients are noticed.",
        NATIVE_CLIENTS,
        condition="The client is imported.",
    ),
    PatchGroup(
        "The supervisor learns whose code has killed a process.",
        {"os": "killpg"},
    ),
    PatchGroup(
        "Callbacks show whose code runs.",
        {"asyncio.Handle": "_run"},
    ),
    PatchGroup(
        "The state of an MCP server's open question outlives the key of its process.",
        {"mcp.server.request_state.RequestStateBoundary": "__call__"},
        condition="The tool uses that SDK.",
    ),
    PatchGroup(
        "The model's key goes only to the model, and calls use the proxy that their client chose.",
        {
            "httpx.Client": "_send_single_request",
            "httpx.AsyncClient": "_send_single_request",
            "aiohttp.ClientRequest": "update_proxy",
            "requests.Session": "send",
            "urllib.request.AbstractHTTPHandler": "do_open",
            "os": "system environ",
        },
        condition="A job provides the key or the model's URL, or the environment names a proxy.",
    ),
)
