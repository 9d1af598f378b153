"""Finds which of a server's state belongs to a session, and which belongs to none.

It also lists how the sessions of NeMo Gym's own resources servers are saved. A server's name
selects only the method. Users edit these servers, so the state itself is found by inspection. An
unlisted server is "restart_only", unless `checkpointed_nemo_server` is told otherwise.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque
from collections.abc import Container, Iterable, Iterator, MutableMapping, MutableSet, Sized
from itertools import chain, islice
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Literal, NamedTuple

from quiesce.util.logs import logger

log = logger("quiesce.gym.nemo")

# The walk is repeated for each save, so these limits keep it out of data sets.
MAX_DEPTH, MAX_ITEMS = 4, 64
MAX_IMPORT_HOPS = 2
_FRAMEWORKS = {*sys.stdlib_module_names, "fastapi", "nemo_gym", "pydantic", "quiesce", "starlette"}
_CONSTANTS = {str, bytes, bool, type(None)}

Named = Iterator[tuple[str, Any]]

# Alternatively, a tuple names the dictionaries that are keyed by session id. `()` means stateless.
Sessions = Literal["dictionaries", "replay", "restart_only"]
DICTIONARIES: Sessions = "dictionaries"
RESTART_ONLY: Sessions = "restart_only"

# `make survey-nemo-gym` tests these lists with each supported release.
STATELESS = """
    aalcr abstention aegis_v4_safety agentif arc_agi arena_judge asr_with_pc bbq
    bunsenbench_chemistry_mcq calendar circle_click circle_count citation_if deepsearchqa
    equivalence_llm_judge equivalence_rule example_multi_step example_single_tool_call
    example_tool_call_multireward false_statement_judge format_verification frontierscience_judge
    gdp_pdf generative_reward_model google_search gpqa_diamond graphwalks gui_coordinate hotpotqa_qa
    imo_gradingbench imo_proofbench_judge inverse_if jailbreak_detection labbench2_vlm lc_niah
    longmemeval math_advanced_calculations math_formal_lean math_proof_judgement
    math_with_autograder math_with_judge mcqa mrcr multichallenge nvarc omniscience
    over_refusal_detection physics_judge polymath proof_genselect proof_judge proof_verification
    ragtruth rdkit_chemistry reasoning_gym ruler scicodepile simpleqa
    single_step_tool_use_with_argument_comparison spartqa string_match structeval structured_outputs
    swe_pivot swerl_llm_judge terminal_multi_harness terminus_judge text_to_sql ugphysics_judge
    widesearch wmt_translation xlam_fc
"""
KEEP_DICTIONARIES = """
    blackjack browsecomp_advanced_harness conversational_tool_use_simulation example_mcp_weather
    example_multi_turn_gymnasium example_session_state_mgmt indirect_prompt_injection tavily_search
    workplace_assistant
"""
REPLAYED = """
    grl_sokoban grl_tetris math_with_code
"""

KNOWN: dict[str, Sessions | tuple[str, ...]] = {
    **dict.fromkeys(STATELESS.split(), ()),
    **dict.fromkeys(REPLAYED.split(), "replay"),
    **dict.fromkeys(KEEP_DICTIONARIES.split(), DICTIONARIES),
}
# Attributes of the two search servers that change, but that no rollout depends on.
DISPENSABLE = ("_num_requests", "_page_cache")

Keyed = MutableMapping[str, Any] | MutableSet[str]

# -- walking a server's attributes, globals, closures and app --------------------------------------


class _StateNode(NamedTuple):
    """A value that the walk has found.

    Attributes:
        name: Its path, which is the same in every process.
        own: Whether it is outside all objects of third-party libraries.
    """

    name: str
    value: Any
    own: bool


class StateWalker:
    """Finds the Python objects in which a NeMo Gym server, with FastAPI app `app`, keeps state."""

    def __init__(self, server: Any, app: Any = None) -> None:
        self._server, self._app = server, app
        self._classes = _classes_of(type(server))
        self._modules = _modules_of(self._classes)

    def walk(self, session_ids: Container[str]) -> Iterator[_StateNode]:
        """Yield each object reachable from the server once, with its shortest attribute path.

        Dictionary entries whose key is in `session_ids` are skipped.
        """
        seen = {id(self._server): self._server}
        queue = deque((name, value, True, 1) for name, value in self._roots())
        while queue:
            name, value, own, depth = queue.popleft()
            if type(value) in _CONSTANTS or id(value) in seen:
                continue
            yield _StateNode(name, value, own)
            if type(value) in (int, float):  # equal numbers may be one object
                continue
            seen[id(value)] = value
            if depth < MAX_DEPTH:
                module = type(value).__module__
                own = own and (module in self._modules or _is_framework(module))
                parts = self._parts(value, session_ids)
                queue.extend((name + step, part, own, depth + 1) for step, part in parts)

    def _roots(self) -> Named:
        """Yield the named values at which the walk starts: attributes, globals and routes."""
        for holder in (self._server, *self._classes):
            yield from attributes(holder)
        for module_name, module in self._modules.items():
            yield from ((f"{module_name}:{name}", value) for name, value in attributes(module))
        yield "app.state", getattr(getattr(self._app, "state", None), "_state", None)
        for route in getattr(self._app, "routes", ()):
            yield getattr(route, "path", ""), getattr(route, "endpoint", None)

    def _parts(self, value: Any, session_ids: Container[str]) -> Named:
        """Yield the accessor and value of each child worth walking, skipping sessions."""
        kind = type(value)  # `isinstance` would trigger lazy proxies
        if issubclass(kind, dict | list | tuple):
            if len(value) <= MAX_ITEMS:
                yield from ((f"[{k!r}]", item) for k, item in items(value) if k not in session_ids)
        elif issubclass(kind, FunctionType | type):
            if value.__module__ in self._modules:
                named = _enclosed(value) if kind is FunctionType else attributes(value)
                yield from ((f".{name}", part) for name, part in named)
        elif kind is SimpleNamespace or not _is_framework(kind.__module__):
            yield from ((f".{name}", part) for name, part in attributes(value))


def items(collection: dict[Any, Any] | list[Any] | tuple[Any, ...]) -> list[tuple[Any, Any]]:
    """Return a copy of the items, because tools in other threads may change the collection."""
    return list(collection.items() if isinstance(collection, dict) else enumerate(collection))


def attributes(holder: Any) -> Named:
    """Yield stored attributes, including slots and pydantic's private ones. No property runs."""
    found: dict[str, Any] = {}
    for name in ("__dict__", "__pydantic_private__", "__pydantic_extra__"):
        with contextlib.suppress(AttributeError, TypeError):
            found.update(object.__getattribute__(holder, name))
    for base in type(holder).__mro__:
        for name in vars(base).get("__slots__", ()):
            with contextlib.suppress(AttributeError):
                found[name] = object.__getattribute__(holder, name)
    return ((name, value) for name, value in found.items() if not str(name).startswith("__"))


def reads_sessions(server_class: type[Any]) -> bool:
    """Return whether the server's code uses `request.session`, its only source of session ids."""
    classes = _classes_of(server_class)
    modules = _modules_of(classes)
    defined = [
        value
        for module in modules.values()
        for _, value in attributes(module)
        if _module_name(value) in modules
    ]
    # Search two levels, because a decorated function has the wrapped one as an attribute.
    for _ in range(2):
        defined += [part for holder in (*classes, *defined) for part in _functions_in(holder)]
    functions = (value for value in defined if type(value) is FunctionType)
    return any(_mentions(function.__code__, "session") for function in functions)


def _functions_in(holder: Any) -> Iterator[Any]:
    """Yield the functions stored on a class or function. A module yields none."""
    if not isinstance(holder, ModuleType):
        for value in vars(holder).values():
            if type(value) in (FunctionType, staticmethod, classmethod):
                yield getattr(value, "__func__", value)


def _mentions(code: CodeType, name: str) -> bool:
    """Return whether the code, or code nested in it, uses this global or attribute name."""
    inner = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return name in code.co_names or any(_mentions(nested, name) for nested in inner)


def _enclosed(function: FunctionType) -> Named:
    """Yield the name and value of each variable in the function's closure."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not assigned yet
            yield name, cell.cell_contents


def _classes_of(server_class: type[Any]) -> list[type[Any]]:
    """Return the class and its bases, except those of frameworks and the standard library."""
    return [base for base in server_class.__mro__ if not _is_framework(base.__module__)]


def _modules_of(classes: list[type[Any]]) -> dict[str, ModuleType]:
    """Return these classes' modules, and those they import from the same package or project."""
    names = {kind.__module__ for kind in classes} & sys.modules.keys()
    packages = {name.partition(".")[0] for name in names}

    def is_own(name: str) -> bool:
        """Return whether a loaded module belongs to the server's package or project."""
        if name not in sys.modules or _is_framework(name):
            return False
        file = vars(sys.modules[name]).get("__file__")
        return name.partition(".")[0] in packages or (bool(file) and "-packages" not in str(file))

    for _ in range(MAX_IMPORT_HOPS):
        imported = chain.from_iterable(attributes(sys.modules[name]) for name in names)
        names |= set(filter(is_own, {_module_name(value) for _, value in imported}))
    return {name: sys.modules[name] for name in sorted(names)}


def _module_name(value: Any) -> str:
    """Return the name of a module, or of the module that defines a function or class."""
    if type(value) is ModuleType:
        return value.__name__
    return str(value.__module__) if issubclass(type(value), FunctionType | type) else ""


def _is_framework(module: str) -> bool:
    """Return whether the module is of the standard library, quiesce or a server framework."""
    return str(module).partition(".")[0] in _FRAMEWORKS


# -- the default way to save sessions --------------------------------------------------------------


def sessions_of(stock: type[Any]) -> Sessions | tuple[str, ...]:
    """Return how a server class's sessions are saved by default.

    Only NeMo Gym's own classes have a known setting. Any other gets "restart_only", even a subclass
    of a known one, because it may hold more state.
    """
    package, _, module = stock.__module__.partition(".")
    ours = package == "resources_servers" and module.endswith(".app")
    known = KNOWN.get(module.removesuffix(".app"), RESTART_ONLY) if ours else RESTART_ONLY
    return DICTIONARIES if known == () and reads_sessions(stock) else known


# -- changes to a server's state -------------------------------------------------------------------


class StateInventory:
    """Compares a server's state with what it was before the first call.

    Attributes:
        session_ids: The sessions for which the server may hold state.
    """

    def __init__(self, server: Any, app: Any = None) -> None:
        self.session_ids: set[str] = set()
        self._title = type(server).__name__
        self._walker = StateWalker(server, app)
        self._keyed: dict[str, Keyed] = {}
        self._at_start: dict[str, float] | None = None
        self._unowned: list[str] = []
        self._counters: list[str] = []
        self._stale = True
        self._warned: set[str] = set()

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """Mark the cached scan of the server's state as stale before and after a request.

        While no request begins or ends, as in a pause, all sessions are saved from one scan.
        """
        if self._at_start is None:  # only now, because the app's lifespan may load data
            self._refresh()
        self._stale = True
        try:
            yield
        finally:
            self._stale = True

    def keyed(self) -> dict[str, Keyed]:
        """Return all of the server's dictionaries and sets, by name."""
        self._refresh()
        return self._keyed

    def holding(self, session_id: str) -> dict[str, Keyed]:
        """Return the server's dictionaries and sets that contain this session id, by name."""
        return {
            name: collection
            for name, collection in self.keyed().items()
            if _has(collection, session_id)
        }

    def forget_unless_held(self, session_id: str) -> None:
        """Stop tracking a session id, unless one of the server's dictionaries or sets has it.

        Sessions outside rollouts are never dropped, so their ids would otherwise pile up.
        """
        if not any(_has(collection, session_id) for collection in self._keyed.values()):
            self.session_ids.discard(session_id)

    def unowned_changes(self) -> list[str]:
        """Return the server's collections that changed in a way that no session accounts for.

        They have shrunk, or have gained entries that are not keyed by a session id.
        """
        self._refresh()
        return self._unowned

    def counters(self) -> list[str]:
        """Return the names of the numbers outside sessions that have changed."""
        self._refresh()
        return self._counters

    def warn_once(self, names: Iterable[str], problem: str) -> None:
        """Log `problem` for each of these server attributes that has had no warning yet."""
        for name in sorted(set(names) - self._warned):
            self._warned.add(name)
            log.warning("%s: `%s` %s", self._title, name, problem)

    def _refresh(self) -> None:
        """Walk the server's state again if a call may have changed it, and classify it."""
        if not self._stale:
            return
        self._keyed, self._unowned, self._counters, self._stale = {}, [], [], False
        sizes = {}
        for name, value, own in self._walker.walk(self.session_ids):
            if issubclass(type(value), MutableMapping | MutableSet):
                self._keyed.setdefault(name, value)
            if own and name not in sizes and not name.startswith(DISPENSABLE):
                sizes[name] = _size(value)
                if self._at_start is not None:
                    self._classify(name, value, sizes[name] - self._at_start.get(name, 0))
        if self._at_start is None:
            self._at_start = sizes

    def _classify(self, name: str, value: Any, growth: float) -> None:
        """Note a value that changed by `growth`, unless it only gained entries for sessions.

        A number is listed in `counters`, and anything else in `unowned_changes`.
        """
        if not abs(growth) > 0:  # NaN counts as unchanged
            return
        if any(name.startswith((f"{outer}[", f"{outer}.")) for outer in self._unowned):
            return
        if type(value) in (int, float):
            self._counters.append(name)
        elif growth < 0 or name not in self._keyed or not self._by_session(value, int(growth)):
            self._unowned.append(name)

    def _by_session(self, collection: Keyed, added: int) -> bool:
        """Return whether the `added` newest keys are session ids, checking at most MAX_ITEMS."""
        keys = reversed(collection) if isinstance(collection, dict) else collection
        return self.session_ids.issuperset(list(islice(keys, min(added, MAX_ITEMS))))


def _has(collection: Keyed, session_id: str) -> bool:
    """Return whether the collection contains the session id, or False if the test raises."""
    try:
        return session_id in collection
    except Exception:  # noqa: BLE001  a library's mapping may reject string keys
        return False


def _size(value: Any) -> float:
    """Return a number that changes when something is added to the value."""
    if type(value) in (int, float):
        return value  # type: ignore[no-any-return]
    with contextlib.suppress(Exception):  # such as a 0-dimensional array or a closed database
        if type(value).__module__ == "sqlite3":
            return int(value.total_changes)
        if issubclass(type(value), Sized):
            return len(value)
    return 0
