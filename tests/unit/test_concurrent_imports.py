"""Code that reads every loaded module works while another thread imports."""

import gc
import itertools
import sys
import types

import pytest

from quiesce.jobs.launching.serializing import Serializer, loads
from quiesce.replay.patches.replacing import replace


@pytest.fixture
def busy_module():
    """Yield a module that gains a name, as `sys.modules` does, whenever the collector runs.

    A collection stands in for another thread, which can run wherever the collector can.
    """
    module = types.ModuleType("busy")
    # More items than Python has spare tuples for, so that listing them allocates.
    vars(module).update({f"name_{number}": number for number in range(5000)})
    names = (f"busy_{number}" for number in itertools.count())
    added = dict.fromkeys(itertools.islice(names, 5000))
    added["busy"] = module
    sys.modules.update(added)

    def add_a_name(_phase, _info):
        name = next(names)
        added[name] = sys.modules[name] = vars(module)[name] = None

    thresholds = gc.get_threshold()
    gc.set_threshold(100)
    gc.callbacks.append(add_a_name)
    yield module
    gc.callbacks.remove(add_a_name)
    gc.set_threshold(*thresholds)
    for name in added:
        del sys.modules[name]


def test_a_top_level_object_is_found_during_imports(busy_module):
    busy_module.state = {}

    data = Serializer().dumps(busy_module.state, "the state", imports_state=True)

    assert loads(data) is busy_module.state


def test_an_imported_function_is_patched_during_imports(busy_module):
    owner = types.ModuleType("owner")
    owner.answer = busy_module.answer = lambda: 1

    replace((owner, "answer", lambda real: lambda: real() + 1))

    assert busy_module.answer() == 2
