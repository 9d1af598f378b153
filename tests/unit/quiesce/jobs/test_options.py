"""The typed option dictionaries match what they configure."""

import inspect
import pickle

import pytest
from attrs import fields_dict

from quiesce import AgentOptions, Config, ConfigOptions, Job, PolicyOptions
from quiesce.gym import AgentServer, PolicyServer, ProgramServer
from quiesce.jobs.lifecycle.runtime import config_of
from quiesce.jobs.options import check_keys

SET_BY_THE_JOB = {
    *("name", "root", "token", "run_token", "inner", "servers", "policy", "app", "loop"),
    *("upstream", "sink", "trained_models", "sampling", "command", "sandbox", "reward", "clock"),
}


def arguments(*servers):
    names = {name for server in servers for name in inspect.signature(server).parameters}
    return {name for name in names - SET_BY_THE_JOB if not name.startswith("_")}


def test_each_dictionary_has_the_keys_that_its_receiver_takes():
    assert ConfigOptions.__optional_keys__ == fields_dict(Config).keys()
    assert PolicyOptions.__optional_keys__ == arguments(PolicyServer)
    assert AgentOptions.__optional_keys__ == {
        *arguments(AgentServer, ProgramServer),
        "call_retries",
    }


@pytest.mark.parametrize("server", [AgentServer, PolicyServer, ProgramServer])
def test_a_key_is_accepted_only_if_that_server_takes_it(server):
    for key in AgentOptions.__optional_keys__ | PolicyOptions.__optional_keys__:
        if key in inspect.signature(server).parameters:
            check_keys("options", {key: None}, server.__name__)
        else:
            with pytest.raises(ValueError, match=key):
                check_keys("options", {key: None}, server.__name__)


@pytest.mark.parametrize(
    ("options", "meant"),
    [
        ({"policy_options": {"reset_cach": False}}, "reset_cache"),
        ({"agent_options": {"writeahead": True}}, "write_ahead"),
    ],
)
def test_a_misspelled_key_is_refused_before_a_server_starts(tmp_path, options, meant):
    with pytest.raises(ValueError, match=meant):
        Job(tmp_path, agent="agents:add_up", model="http://127.0.0.1:9", **options)


@pytest.mark.parametrize(
    "keys", [{}, {"keep_latest": 3}, {"drain": "calls"}, {"snapshot_attempt_interval_s": None}]
)
def test_a_config_object_changes_only_the_keys_that_it_was_given(keys):
    config = config_of(pickle.loads(pickle.dumps(Config(**keys))))

    assert config == config_of(keys)
    assert config.snapshot_attempt_interval_s == keys.get("snapshot_attempt_interval_s", "auto")
    assert config.drain == keys.get("drain", "none")
