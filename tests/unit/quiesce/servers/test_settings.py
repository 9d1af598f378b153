"""A public server is only a front, which puts its arguments into the settings of its core."""

import inspect

import pytest
from attrs import NOTHING, fields

from quiesce.gym import AgentServer, PolicyServer, ProgramServer, ResourceServer


@pytest.mark.parametrize("front", [AgentServer, PolicyServer, ProgramServer, ResourceServer])
def test_each_argument_becomes_a_setting_with_the_same_default(front, monkeypatch):
    received = []
    monkeypatch.setattr(front.__base__, "__init__", lambda _, settings: received.append(settings))
    parameters = inspect.signature(front).parameters
    front(**{name: f"secret {name}" for name in parameters})

    (settings,) = received
    by_argument = {field.alias: field for field in fields(type(settings))}
    for name, parameter in parameters.items():
        field = by_argument[name]
        assert getattr(settings, field.name) == f"secret {name}"
        assert parameter.default == (parameter.empty if field.default is NOTHING else field.default)
    assert "secret" not in repr(settings)
