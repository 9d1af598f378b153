"""`Config` accepts unambiguous values, and rejects the others with an error that names the key."""

import inspect
import pickle
from collections import ChainMap
from datetime import timedelta
from decimal import Decimal

import attrs
import numpy as np
import pytest

from quiesce import Config
from quiesce.util.strict import BadInput

KEYS = attrs.fields_dict(Config)
DURATIONS = [name for name in KEYS if name.endswith("_s")]
COUNTS = [name for name, key in KEYS.items() if key.type == "int"]
WAYS = {
    "constructor": lambda given: Config(**given),
    "from_mapping": lambda given: Config.from_mapping(ChainMap(given)),
    "evolve": lambda given: attrs.evolve(Config(), **given),
}


@pytest.fixture(params=WAYS)
def make(request):
    return WAYS[request.param]


@pytest.mark.parametrize(
    "value",
    [600, "600", " 6e2\n", "10m", "10 min", timedelta(minutes=10), np.float32(600), Decimal(600)],
)
def test_every_duration_is_read_as_seconds(make, value):
    for name in DURATIONS:
        found = getattr(make({"lease_s": "1h", name: value}), name)
        assert (found, type(found)) == (600, float)


@pytest.mark.parametrize("value", [3, 3.0, "3", "3.0", np.int64(3)])
def test_every_count_is_read_as_an_int(make, value):
    for name in COUNTS:
        found = getattr(make({name: value}), name)
        assert (found, type(found)) == (3, int)


@pytest.mark.parametrize("value", [True, [], "", "1,5", "1M", float("nan"), 0, -1, 1e9, 10**400])
def test_an_invalid_value_is_rejected_with_the_name_of_its_key(make, value):
    for name in KEYS:
        with pytest.raises(BadInput, match=f"{name} must be"):
            make({name: value})


@pytest.mark.parametrize("value", [None, "None", "null"])
def test_only_the_interval_can_be_off(make, value):
    assert make({"snapshot_attempt_interval_s": value}) == Config()
    with pytest.raises(BadInput, match="lease_s"):
        make({"lease_s": value})


@pytest.mark.parametrize("value", ["auto", " Auto "])
def test_the_interval_can_be_automatic(make, value):
    config = make({"snapshot_attempt_interval_s": value, "max_lost_share": "0.05"})
    assert (config.snapshot_attempt_interval_s, config.max_lost_share) == ("auto", 0.05)


def test_all_problems_are_reported_at_once(make):
    with pytest.raises(BadInput) as error:
        make({"release_at": "Publish", "keep_latest": 1.9, "interval": 30, "lease_s": "2d"})
    assert error.value.problems == [
        "release_at must be 'publish' or 'cut', not 'Publish' (did you mean 'publish'?)",
        "keep_latest must be a whole number, not 1.9",
        "unknown key 'interval' (did you mean 'snapshot_attempt_interval_s'?)",
        "lease_s must be between 0.03 and 86400 seconds, not 172800.0",
    ]


def test_an_unknown_key_without_a_close_match_lists_all_keys():
    with pytest.raises(BadInput, match=f"unknown key '7' .known: {', '.join(KEYS)}"):
        Config.from_mapping({7: 1})


def test_a_lease_must_outlast_late_renewals(make):
    with pytest.raises(BadInput, match="at least 3 x renew_every_s"):
        make({"lease_s": 20})


def test_from_mapping_rejects_a_string():
    with pytest.raises(BadInput, match="expected a mapping, got str"):
        Config.from_mapping("quiesce.yaml")


def test_help_shows_the_keys():
    assert list(inspect.signature(Config).parameters) == list(KEYS)


def test_a_configuration_and_its_error_cross_process_boundaries():
    assert pickle.loads(pickle.dumps(Config(lease_s="2m"))) == Config(lease_s=120)
    with pytest.raises(BadInput) as error:
        Config(lease_s="soon")
    assert str(pickle.loads(pickle.dumps(error.value))) == str(error.value)
