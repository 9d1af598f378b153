"""The engine's configuration. docs/reference/job.md explains each key."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any, ClassVar, Final, Literal

from attrs import Attribute, field, fields_dict, frozen

from quiesce.util import parsing
from quiesce.util.strict import BadInput

Duration = float | str | timedelta
Drain = Literal["calls", "none"]
ReleaseAt = Literal["publish", "cut"]
Straggler = Literal["abort", "start_over"]
_Validator = Callable[[object, "Attribute[Any]", Any], None]
AUTO: Final = "auto"
_ERROR_SUBJECT = "the configuration of quiesce"


# Converters return what they cannot read unchanged. Validators, which know the key, reject it.


def _seconds(value: Duration) -> Any:
    """Convert a duration to seconds, or return it unchanged if it is invalid."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str) and (found_s := parsing.duration_s(value)) is not None:
        return found_s
    return _number(value)


def _interval(value: Duration | None) -> Any:
    """Convert a save interval to seconds, "auto" or None. Invalid input is returned as is."""
    word = str(value).strip().lower()
    if value is None or word in ("none", "null"):
        return None
    return AUTO if word == AUTO else _seconds(value)


def _count(value: float | str) -> Any:
    """Convert a whole number to an int, or return the input unchanged."""
    found = _number(value)
    return int(found) if isinstance(found, float) and found.is_integer() else value


def _number(value: object) -> Any:
    """Convert a finite number to a float, or return the input unchanged."""
    # Going through text accepts numpy scalars and Decimal, but not bool.
    found = parsing.number(str(value))
    return value if found is None else found


def _between(kind: type[float], minimum: float, maximum: float) -> _Validator:
    """Return an attrs validator that requires this exact type and inclusive range."""

    def check(_: object, key: Attribute[Any], value: Any) -> None:
        if type(value) is not kind:
            expected = "a whole number" if kind is int else "seconds or a duration such as '10m'"
        elif not minimum <= value <= maximum:
            expected = f"between {minimum:g} and {maximum:g}{'' if kind is int else ' seconds'}"
        else:
            return
        others = f", {AUTO!r} or None" if key.default is None else ""
        raise ValueError(f"{key.name} must be {expected}{others}, not {value!r:.80}")

    return check


def _one_of(literal: Any) -> _Validator:
    """Return an attrs validator that requires one of the values of a `Literal` type."""
    return lambda _, key, value: parsing.check_choice(key.name, value, literal)


def _problems(kind: Any, arguments: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each unknown key or invalid value for the attrs class `kind`."""
    keys: dict[str, Any] = fields_dict(kind)
    for name, value in arguments.items():
        if (key := keys.get(name)) is None:
            hint = parsing.suggestion(name, keys) or f" (known: {', '.join(keys)})"
            yield f"unknown key {name!r}{hint}"
            continue
        try:
            key.validator(None, key, key.converter(value) if key.converter else value)
        except ValueError as error:
            yield str(error)


def _reporting_all_problems[T](kind: type[T]) -> type[T]:
    """Make the class's constructor report all bad arguments at once, and note them in `given`.

    attrs stops at the first one, and each failed start of a job costs minutes.
    """
    init = kind.__init__

    @functools.wraps(init)
    def checked(self: T, /, **arguments: Any) -> None:
        if problems := list(_problems(kind, arguments)):
            raise BadInput(_ERROR_SUBJECT, problems)
        init(self, **arguments)
        object.__setattr__(self, "given", arguments)

    kind.__init__ = checked  # type: ignore[method-assign, assignment]
    return kind


_SECONDS = _between(float, 0.01, 86_400)
_COUNT = _between(int, 1, 10_000)


def _check_interval(config: object, key: Attribute[Any], value: Any) -> None:
    """Raise ValueError unless the value is None, "auto" or seconds in the allowed range."""
    if value is not None and not (type(value) is str and value == AUTO):
        _SECONDS(config, key, value)


def _check_share(_: object, key: Attribute[Any], value: Any) -> None:
    """Raise ValueError unless the value is a float strictly between 0 and 1."""
    if type(value) is not float or not 0 < value < 1:
        raise ValueError(f"{key.name} must be between 0 and 1, such as 0.01, not {value!r:.80}")


def seconds(name: str, value: Duration) -> float:
    """Convert a number or a duration such as "10m" to seconds.

    Raises ValueError, naming the argument `name`, if the value is invalid or out of range.
    """
    key = fields_dict(EngineConfig)["prepare_timeout_s"].evolve(name=name)
    found_s: float = _seconds(value)
    _SECONDS(None, key, found_s)
    return found_s


@_reporting_all_problems
@frozen(kw_only=True, slots=False)
class EngineConfig:
    """When to save, how long each step may take, and how many snapshots to keep.

    A key that ends in `_s` takes seconds, a `timedelta`, or text such as "600" or "10m".

    Attributes:
        snapshot_attempt_interval_s: The time from the end of one save to the start of the next,
            inside `Engine.running`. "auto" saves as often as `max_lost_share` allows, up to once a
            second. None turns periodic saves off.
        max_lost_share: The share of their time that rollouts may lose to saves, if the interval is
            "auto".
        max_backoff_s: The longest interval that "auto" chooses, whatever saves cost.
        prepare_timeout_s: The time for the calls in flight to end, if a save waits for them.
        commit_timeout_s: The time for servers to write their parts.
        cut_timeout_s: The time to save the data plane and the controller.
        seal_timeout_s: The time to write the manifest and sync or upload the files. It also limits
            pruning.
        hold_after_seal_s: The time to wait for the rename that publishes a snapshot. After that,
            rollouts resume and the save is `Unresolved`.
        resume_timeout_s: The time for one attempt to release a participant.
        resume_attempts: How many times to try to release a participant.
        restore_timeout_s: The time to verify and load a snapshot.
        lease_s: How long a server stays paused without a renewal. It must be at least three times
            `renew_every_s`.
        renew_every_s: The time between lease renewals.
        drain: "calls" makes a save wait for the calls and steps in flight. "none" does not.
        release_at: The step of a save after which rollouts resume, "publish" or the earlier "cut".
        straggler: What to do about a call that does not end in time. "start_over" saves its rollout
            as of before the call, and "abort" aborts the save.
        keep_latest: How many of the newest snapshots to keep.
        max_consecutive_failures: How many saves in a row may fail on the trainer's side, such as on
            its disk, before `Engine.running` raises.
        given: The constructor's arguments. A `Job` has defaults of its own for the other keys.

    Raises:
        ValueError: A key is unknown or a value is invalid. The message lists every problem.
    """

    given: ClassVar[Mapping[str, Any]] = {}

    snapshot_attempt_interval_s: float | Literal["auto"] | None = field(
        default=None, converter=_interval, validator=_check_interval
    )
    max_lost_share: float = field(default=0.01, converter=_number, validator=_check_share)
    max_backoff_s: float = field(default=300.0, converter=_seconds, validator=_SECONDS)
    prepare_timeout_s: float = field(default=300.0, converter=_seconds, validator=_SECONDS)
    commit_timeout_s: float = field(default=300.0, converter=_seconds, validator=_SECONDS)
    cut_timeout_s: float = field(default=300.0, converter=_seconds, validator=_SECONDS)
    seal_timeout_s: float = field(default=300.0, converter=_seconds, validator=_SECONDS)
    hold_after_seal_s: float = field(default=60.0, converter=_seconds, validator=_SECONDS)
    resume_timeout_s: float = field(default=60.0, converter=_seconds, validator=_SECONDS)
    resume_attempts: int = field(default=3, converter=_count, validator=_between(int, 1, 100))
    restore_timeout_s: float = field(default=600.0, converter=_seconds, validator=_SECONDS)
    lease_s: float = field(
        default=60.0, converter=_seconds, validator=_between(float, 0.03, 86_400)
    )
    renew_every_s: float = field(default=10.0, converter=_seconds, validator=_SECONDS)
    drain: Drain = field(default="calls", validator=_one_of(Drain))
    release_at: ReleaseAt = field(default="publish", validator=_one_of(ReleaseAt))
    straggler: Straggler = field(default="start_over", validator=_one_of(Straggler))
    keep_latest: int = field(default=2, converter=_count, validator=_COUNT)
    max_consecutive_failures: int = field(default=3, converter=_count, validator=_COUNT)

    def __attrs_post_init__(self) -> None:
        if self.lease_s < 3 * self.renew_every_s:
            problem = (
                f"lease_s ({self.lease_s:g}) must be at least 3 x renew_every_s "
                f"({self.renew_every_s:g}), so that one late renewal does not end a hold (H3)"
            )
            raise BadInput(_ERROR_SUBJECT, [problem])

    @classmethod
    def from_mapping(cls, mapping: Mapping[str, Any]) -> EngineConfig:
        """Build a configuration from a dict, an OmegaConf node or any other mapping."""
        if not isinstance(mapping, Mapping):
            raise BadInput(_ERROR_SUBJECT, [f"expected a mapping, got {type(mapping).__name__}"])
        return cls(**{str(key): value for key, value in mapping.items()})

    @property
    def precopy_timeout_s(self) -> float:
        """The time limit of the copy before the pause, which equals `lease_s`."""
        return self.lease_s

    @property
    def release_timeout_s(self) -> float:
        """The time limit of all attempts to release a participant, with the waits between them."""
        return self.resume_attempts * (self.resume_timeout_s + 1.0)

    @property
    def abort_timeout_s(self) -> float:
        """The time limit of an abort, which releases participants and deletes the draft."""
        return self.release_timeout_s + self.seal_timeout_s
