"""Training rows and batches as NumPy arrays, which `torch.from_numpy` takes without a copy."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, cast

from quiesce.participants.controller.marks import MARKS, marks_of
from quiesce.participants.controller.trajectory import CompactTrajectory, compact_trajectories
from quiesce.participants.data_plane.packed import PROMPT, PackedRow, as_tokens
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.data_plane.tokens import TokenSpans
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION
from quiesce.util.importing import missing_extra
from quiesce.util.parsing import check_choice

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]

Side = Literal["right", "left"]

# The columns that mark single calls. A batch has each for the sampled tokens of those calls.
_PER_CALL = ("rolled_back", "shared")
# The arrays that have one item for each token: their type, and the value where none applies.
_PER_TOKEN = {
    "input_ids": ("int64", 0),
    "position_ids": ("int64", 0),
    "loss_mask": ("int64", 0),
    "logprobs": ("float32", 0.0),
    "policy_versions": ("int64", UNKNOWN_VERSION),
    "calls": ("int64", -1),
    **dict.fromkeys(_PER_CALL, ("bool", False)),
}


class HasRow(Protocol):
    """An object that has a training row, such as a `quiesce.Rollout`."""

    @property
    def packed_row(self) -> PackedRow:
        """The training row, in which long lists of numbers may be compact arrays."""


class _Sequence(NamedTuple):
    """One token sequence of a batch, with the index and reward of its training row."""

    tokens: CompactTrajectory
    row_index: int
    reward: float
    marks: dict[str, bool]
    call_marks: dict[str, list[bool]]  # those of `_PER_CALL` that any call has

    @property
    def length(self) -> int:
        return len(self.tokens.ids)


def padded_batch(
    rows: Iterable[Row | HasRow],
    *,
    pad_id: int = 0,
    side: Side = "right",
    length: int | None = None,
    need_logprobs: bool = True,
) -> dict[str, Array]:
    """Return these rows' token sequences (`trajectories`) as padded arrays, one line for each.

    Args:
        rows: Training rows, or the rollouts of a `Job`.
        pad_id: The token id of the padding.
        side: Where the padding goes.
        length: The length of each line. The default is that of the longest sequence.
        need_logprobs: As for `trajectories`.

    Returns:
        The arrays that docs/reference/rows.md lists, by name.

    Raises:
        ValueError: A sequence is longer than `length`, or a row cannot be trained on.
    """
    check_choice("side", side, Side)
    np, sequences = _import_numpy(), list(_sequences(rows, need_logprobs))
    longest = max((sequence.length for sequence in sequences), default=0)
    width = longest if length is None else length
    if width < longest:
        raise ValueError(
            f"A sequence has {longest} tokens, and length is {length}. Pass a larger length, or "
            "leave out its row. Sequences are never truncated."
        )
    shape = len(sequences), width
    batch = _filled(shape, input_ids=pad_id)
    batch["attention_mask"] = np.zeros(shape, "int64")
    for line, sequence in enumerate(sequences):
        start = 0 if side == "right" else width - sequence.length
        columns = slice(start, start + sequence.length)
        batch["attention_mask"][line, columns] = 1
        _write(sequence, {name: batch[name][line, columns] for name in _PER_TOKEN})
    return batch | _per_sequence(sequences)


def packed_batch(rows: Iterable[Row | HasRow], *, need_logprobs: bool = True) -> dict[str, Array]:
    """Return the token sequences of these rows, concatenated into flat arrays without padding.

    Sequence `i` is `cu_seqlens[i]:cu_seqlens[i + 1]`, as variable-length attention expects.

    Args:
        rows: Training rows, or the rollouts of a `Job`.
        need_logprobs: If True, a token without a finite logprob has mask 0, as in `trajectories`.

    Returns:
        The arrays that docs/reference/rows.md lists, by name.

    Raises:
        ValueError: A row cannot be trained on.
    """
    np, sequences = _import_numpy(), list(_sequences(rows, need_logprobs))
    bounds = [0, *accumulate(sequence.length for sequence in sequences)]
    batch = _filled(bounds[-1:])
    for sequence, (start, stop) in zip(sequences, pairwise(bounds), strict=True):
        _write(sequence, {name: batch[name][start:stop] for name in _PER_TOKEN})
    batch["cu_seqlens"] = np.array(bounds, "int32")
    return batch | _per_sequence(sequences)


def with_arrays(row: PackedRow) -> dict[str, Any]:
    """Return a copy of the row that has a NumPy array for each list of numbers.

    The prompts repeat each other, so they become `TokenSpans`, which expand only on demand.
    """
    np = _import_numpy()

    def converted(name: str, value: Any) -> Any:
        """Return a list column as a NumPy array, prompt ids as spans, and other values as is."""
        if not isinstance(value, list | tuple | array | TokenSpans):
            return value
        if name == PROMPT and (spans := as_tokens(value)) is not None:
            return spans
        numbers = np.array(value if len(value) else np.empty(0, _dtype_if_empty(name)))
        return numbers.astype("int64") if numbers.dtype.kind == "i" else numbers

    return {name: converted(name, value) for name, value in row.items()}


def _dtype_if_empty(column: str) -> str:
    """Return the NumPy dtype for a column that has no values from which to infer one."""
    return "float64" if column == "logprobs" else "int64"


def _sequences(rows: Iterable[Row | HasRow], need_logprobs: bool) -> Iterator[_Sequence]:
    """Yield the token sequences of all rows, each with its row's index and reward."""
    for index, item in enumerate(rows):
        row: Any = getattr(item, "packed_row", item)
        if not hasattr(row, "keys"):
            raise ValueError(
                f"Item {index} is a {type(row).__name__}, not a training row or a rollout. Pass "
                "the values of a dict of rows, or the rollouts of all groups in one list."
            )
        reward = _reward_of(item, row)
        marks = marks_of(row)
        call_marks = {name: list(row[name]) for name in _PER_CALL if any(row.get(name, ()))}
        for tokens in compact_trajectories(row, need_logprobs=need_logprobs):
            yield _Sequence(tokens, index, reward, marks, call_marks)


def _reward_of(item: Row | HasRow, row: Row) -> float:
    """Return a row's reward or NaN. A failed rollout has one that its row lacks."""
    if getattr(item, "error", None) is not None:
        return float(cast("Any", item).reward)
    return float(row.get("reward", "nan"))


def _filled(shape: Sequence[int], **fills: int) -> dict[str, Array]:
    """Return the arrays of `_PER_TOKEN`, with their usual values or with these."""
    np = _import_numpy()
    batch = {}
    for name, (kind, usual) in _PER_TOKEN.items():
        fill = fills.get(name, usual)
        # Zeros take no memory until they are written.
        batch[name] = np.full(shape, fill, kind) if fill else np.zeros(shape, kind)
    return batch


def _write(sequence: _Sequence, views: dict[str, Array]) -> None:
    """Write a sequence into its part of each of the arrays from `_filled`."""
    np = _import_numpy()
    views["input_ids"][:] = sequence.tokens.ids
    views["position_ids"][:] = np.arange(sequence.length)
    end = sequence.tokens.prompt_length
    for segment in sequence.tokens.segments:
        read = slice(end, end + segment.read)
        end = read.stop + len(segment.mask)
        sampled = slice(read.stop, end)
        mask = np.frombuffer(segment.mask, "bool")
        views["loss_mask"][sampled] = mask
        views["logprobs"][sampled] = segment.logprobs
        views["calls"][read.start : end] = segment.call
        if segment.read_version is not None:
            views["policy_versions"][read] = segment.read_version
            views["policy_versions"][sampled] = segment.versions
        for name, of_calls in sequence.call_marks.items():
            if of_calls[segment.call]:
                views[name][sampled] = mask


def _per_sequence(sequences: list[_Sequence]) -> dict[str, Array]:
    """Return the arrays that have one item per sequence: lengths, rows, rewards and marks."""
    np = _import_numpy()
    return {
        "lengths": np.array([sequence.length for sequence in sequences], "int64"),
        "prompt_lengths": np.array([each.tokens.prompt_length for each in sequences], "int64"),
        "row_indices": np.array([sequence.row_index for sequence in sequences], "int64"),
        "rewards": np.array([sequence.reward for sequence in sequences], "float32"),
        **{
            f"is_{name}": np.array([sequence.marks[name] for sequence in sequences], "bool")
            for name in MARKS
        },
    }


def _import_numpy() -> Any:
    """Import NumPy, or raise an error that names the extra to install."""
    try:
        import numpy as np
    except ModuleNotFoundError as error:
        raise missing_extra("A row or batch of arrays", "server", error) from error
    return np
