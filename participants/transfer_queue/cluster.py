"""Starts TransferQueue with the settings that quiesce needs, or connects to a running one.

`TransferQueueSink` lets a policy server in another process store its token-capture rows there.

`tq.init` hangs silently if Ray has fewer free CPUs than TransferQueue has actors, so the CPUs are
counted first.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from importlib.metadata import version
from typing import Any

import ray
import transfer_queue as tq
from omegaconf import OmegaConf

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.participants.data_plane.packed import PackedRow, SharedPrefix
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.transfer_queue.contents import Topology
from quiesce.participants.transfer_queue.plane import TransferQueuePlane

_ACTOR, _NAMESPACE = "TransferQueueController", "transfer_queue"
_UNIT = "TransferQueueStorageUnit#"
_RESPONSE_TIMEOUT_S = 60.0


def start(
    num_storage_units: int = 2,
    *,
    num_cpus: int | None = None,
    sampler: Any = "SequentialSampler",
    timeout_s: float = 60.0,
    pack_training_rows: bool = False,
) -> TransferQueuePlane:
    """Start a new, empty TransferQueue, and return a data plane on it.

    It blocks for about 10 s, so call it before the event loop runs. It uses this process's Ray
    cluster, or starts one.

    Args:
        num_storage_units: The number of storage actors.
        num_cpus: The CPUs of a newly started Ray. The default is two more than are needed.
        sampler: TransferQueue's sampler, as a name or an instance.
        timeout_s: The timeout of each call of the plane.
        pack_training_rows: As for `TransferQueuePlane`.

    Raises:
        ValueError: A TransferQueue is already running, or Ray has too few free CPUs. The message
            says how many are needed.
    """
    needed = num_storage_units + 1  # Each unit takes a whole CPU, and so does the controller.
    if not ray.is_initialized():
        _init_ray(num_cpus=num_cpus or needed + 2)
    if _controller() is not None:
        raise ValueError(
            "A TransferQueue is already running in this Ray cluster. connect() to it, or stop it."
        )
    free = float(ray.available_resources().get("CPU", 0.0))
    if free < needed:
        raise ValueError(
            f"TransferQueue with {num_storage_units} storage units needs {needed} free CPUs, but "
            f"Ray has {free:g}. Start Ray with num_cpus={needed + 2} or more, or use fewer units."
        )
    tq.init(_configuration(num_storage_units, sampler))
    return TransferQueuePlane(_topology(), timeout_s, pack_training_rows=pack_training_rows)


def connect(
    address: str | None = None, *, timeout_s: float = 60.0, pack_training_rows: bool = False
) -> TransferQueuePlane:
    """Connect to a TransferQueue that another process started, and return a data plane on it.

    It blocks for a few seconds. With Ray's token authentication, both processes need the same
    `RAY_AUTH_MODE` and `RAY_AUTH_TOKEN`.

    Args:
        address: The `host:port` of its Ray cluster. It is used only if this process is not
            connected to Ray yet.
        timeout_s: The timeout of each call of the plane.
        pack_training_rows: As for `TransferQueuePlane`.

    Raises:
        Unavailable: No TransferQueue runs at that address.
        ValueError: There is no address, and this process is not connected to Ray.
    """
    if not ray.is_initialized():
        if address is None:
            raise ValueError(
                "This process is not connected to Ray. Pass the address of the Ray cluster."
            )
        _init_ray(address=address)
    if _controller() is None:
        cluster = f"the Ray cluster at {address}" if address else "this Ray cluster"
        raise Unavailable(f"No TransferQueue is running in {cluster}. Start it first.")
    tq.init()
    return TransferQueuePlane(_topology(), timeout_s, pack_training_rows=pack_training_rows)


def stop(plane: TransferQueuePlane) -> None:
    """Close the plane and shut down TransferQueue, which deletes all of its rows.

    This also works if another process started it. Ray keeps running, so `start` can create a new
    one. To leave TransferQueue running for other processes, call `plane.close()` instead.
    """
    plane.close()
    tq.close()  # This stops the actors only if this process has started them.
    for actor in ray.util.list_named_actors(all_namespaces=True):
        if actor["name"].startswith(_UNIT) or actor == {"name": _ACTOR, "namespace": _NAMESPACE}:
            with contextlib.suppress(ValueError):  # It has just ended.
                ray.kill(ray.get_actor(actor["name"], namespace=actor["namespace"]))


def _init_ray(**where: Any) -> None:
    """Start or connect to Ray quietly. Raise `Unavailable` if it cannot be reached."""
    try:
        ray.init(include_dashboard=False, log_to_driver=False, logging_level=logging.ERROR, **where)
    except ConnectionError as error:
        address = where.get("address", "its default address")
        raise Unavailable(f"Could not connect to Ray at {address} ({error}).") from error


def _configuration(num_storage_units: int, sampler: Any) -> Any:
    """Return the settings for `tq.init`: polling mode, and storage without a size limit."""
    return OmegaConf.create(
        {
            # Without polling mode, a reader that finds too few rows blocks the controller for 5 s.
            "controller": {"sampler": sampler, "polling_mode": True},
            "backend": {
                "storage_backend": "SimpleStorage",
                "SimpleStorage": {
                    "total_storage_size": None,
                    "num_data_storage_units": num_storage_units,
                },
            },
        },
        flags={"allow_objects": True},
    )


def _controller() -> Any | None:
    """Return TransferQueue's controller actor, or None if none runs in this Ray cluster."""
    try:
        return ray.get_actor(_ACTOR, namespace=_NAMESPACE)
    except ValueError:
        return None


def _topology() -> Topology:
    """Return the running TransferQueue's version, storage settings and sampler."""
    controller = _controller()
    assert controller is not None, "init returned"
    conf = ray.get(controller.get_config.remote(), timeout=_RESPONSE_TIMEOUT_S)
    backend, sampler = conf.backend.storage_backend, conf.controller.sampler
    store = conf.backend[backend]
    return Topology(
        version=version("transferqueue"),
        backend=backend,
        units=int(store.get("num_data_storage_units", 0)),
        sampler=sampler if isinstance(sampler, str) else _class_name(sampler),
        ssd_offload=bool((store.get("ssd_offload") or {}).get("enabled", False)),
    )


def _class_name(sampler: Any) -> str:
    """Return the class name of a sampler that is given as a class or as an instance."""
    return sampler.__name__ if isinstance(sampler, type) else type(sampler).__name__


class TransferQueueSink:
    """A `CaptureSink` that connects to the trainer's Ray cluster when it gets its first row.

    Args:
        address: The `host:port` of the Ray cluster in which TransferQueue runs.
        timeout_s: The timeout of each put.
    """

    def __init__(self, address: str, timeout_s: float = 60.0) -> None:
        self._address, self._timeout_s = address, timeout_s
        self._joining = asyncio.Lock()
        self._plane: TransferQueuePlane | None = None

    async def put(self, key: str, row: Row) -> None:
        """Store one model call's token row. It is committed by the time this returns.

        Raises:
            Unavailable: No TransferQueue runs at the address.
            OSError: The put failed. It may be a TimeoutError.
        """
        await (await self.joined()).put(key, row)

    async def put_capture(self, key: str, row: PackedRow, base: SharedPrefix | None) -> None:
        """Store a row like `put`, but accept compact arrays and send only tokens not yet stored.

        `base` names an earlier model call's row that begins with the same tokens, if there is one.
        """
        await (await self.joined()).put_capture(key, row, base)

    async def joined(self) -> TransferQueuePlane:
        """Return the underlying plane. The first call connects, which takes a few seconds."""
        async with self._joining:
            if self._plane is None:
                self._plane = await asyncio.to_thread(
                    connect, self._address, timeout_s=self._timeout_s
                )
            return self._plane

    def close(self) -> None:
        """Close the underlying plane. TransferQueue keeps running."""
        if self._plane is not None:
            self._plane.close()
            self._plane = None
