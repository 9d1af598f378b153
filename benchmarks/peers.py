"""The same rollouts, saved the ways people save them today."""

from __future__ import annotations

import json
import os
import pickle
import tempfile
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.measure import median_of, writing_floor_s
from benchmarks.tables import Table

Rollouts = dict[str, dict[str, Any]]


def one_file_each(folder: Path, rollouts: Rollouts) -> None:
    """Not fsynced each: hardly anybody does."""
    for name, rollout in rollouts.items():
        (folder / f"{name}.json").write_text(json.dumps(rollout))


def one_file_each_durable(folder: Path, rollouts: Rollouts) -> None:
    for name, rollout in rollouts.items():
        with (folder / f"{name}.json").open("w") as file:
            file.write(json.dumps(rollout))
            file.flush()
            os.fsync(file.fileno())


def one_pickle(folder: Path, rollouts: Rollouts) -> None:
    with (folder / "rollouts.pkl").open("wb") as file:
        pickle.dump(rollouts, file)
        file.flush()
        os.fsync(file.fileno())


def torch_save(folder: Path, rollouts: Rollouts) -> None:
    import torch

    with (folder / "rollouts.pt").open("wb") as file:
        torch.save(rollouts, file)
        file.flush()
        os.fsync(file.fileno())


def torch_distributed(folder: Path, rollouts: Rollouts) -> None:
    from torch.distributed import checkpoint

    checkpoint.save(dict(rollouts), checkpoint_id=folder / "dcp", no_dist=True)


def peers() -> dict[str, Callable[[Path, Rollouts], None]]:
    found: dict[str, Callable[[Path, Rollouts], None]] = {
        "one JSON file per rollout": one_file_each,
        "the same, each fsynced": one_file_each_durable,
        "pickle": one_pickle,
    }
    if find_spec("torch") is not None:
        found |= {"torch.save": torch_save, "torch.distributed.checkpoint": torch_distributed}
    return found


def compared(count: int, bytes_each: int, times: int = 3) -> list[Table]:
    """Everybody waits for as long as these take."""
    # Every text differs, because pickle writes a shared string only once.
    rollouts = {
        f"p{number}_g0": {
            "turns": [
                {"role": "assistant", "content": os.urandom(bytes_each // 4).hex()}
                for _ in range(2)
            ]
        }
        for number in range(count)
    }
    table = Table("others", {"rollouts": count, "size_bytes": bytes_each})
    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
        for number, (name, save) in enumerate(peers().items()):
            mine = Path(folder) / str(number)
            mine.mkdir()

            def work(save: Callable[[Path, Rollouts], None] = save, mine: Path = mine) -> None:
                save(mine, rollouts)

            took_s = median_of(work, times)
            floor_s = writing_floor_s(mine, count * bytes_each)
            table.rows.append((name, took_s * 1e3, took_s / floor_s))
    return [table]
