"""Tells the models that a job trains from the others on the same server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any

from attrs import frozen

# In a policy server's reply: the percent-encoded name of a model that is not trained.
OTHER_MODEL = "x-quiesce-other-model"
MAX_NAME_CHARS = 256  # in that header
SENT_MODEL = "sent_model"  # A capture row has this column if the model's name was replaced.

ModelNames = str | Iterable[str] | None


def model_of(request: Mapping[str, Any] | None) -> str:
    """Return the model that a request's body or a capture row names, or "" if it names none."""
    model = (request or {}).get("model")
    return model if isinstance(model, str) else ""


@frozen
class TrainedModels:
    """The names of the trained models, in which `*` matches any text. Without any, all are."""

    names: tuple[str, ...] = ()

    @classmethod
    def of(cls, given: ModelNames) -> TrainedModels:
        """Check the argument `trained_models`. Raises ValueError."""
        if given is None:
            return cls()
        is_one = isinstance(given, str) or not isinstance(given, Iterable)
        names: tuple[Any, ...] = (given,) if is_one else tuple(given)
        if not names or not all(isinstance(name, str) and name for name in names):
            raise ValueError(
                f"trained_models must be one or more model names, not {given!r:.80}. Use the names "
                'that the agent sends as "model".'
            )
        return cls(names)

    def includes(self, model: str) -> bool:
        """Return whether calls to this model are trained on, as those that name none always are."""
        return not (self.names and model) or any(matches(model, name) for name in self.names)


def matches(model: str, name: str) -> bool:
    return fnmatchcase(model, name.replace("[", "[[]").replace("?", "[?]"))
