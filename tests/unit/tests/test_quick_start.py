"""The cache of attrs' methods serves other processes, and changes no result."""

import os
import subprocess
import sys

from tests.fresh import REPOSITORY

PROGRAM = """
import sys
from tests.quick_start import CompilerHook

cache = {}
if sys.argv[1] == "cached":
    sys.meta_path.insert(0, CompilerHook(cache))
import attrs

point = attrs.make_class("Point", ["x"], frozen=True, unsafe_hash=True)(1)
print(point, hash(point))
print([key for key in cache if "Point" in key[1]])
"""


def output(mode, hash_seed):
    variables = os.environ | {"PYTHONHASHSEED": hash_seed}
    variables.pop("PYTEST_VERSION", None)
    command = [sys.executable, "-c", PROGRAM, mode]
    return subprocess.check_output(command, cwd=REPOSITORY, env=variables, text=True).splitlines()


def test_a_class_behaves_the_same_with_the_cache():
    assert output("cached", "1")[0] == output("plain", "1")[0]


def test_processes_with_other_hash_seeds_use_the_same_keys():
    assert output("cached", "1")[1] == output("cached", "2")[1] != "[]"
