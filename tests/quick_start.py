"""Shortens the start of the Python processes that tests create, of which there are thousands.

Running this file installs it in the current environment, where it acts only in descendants of
pytest. They run the same code as without it:

- attrs generates and compiles the methods of each class on every import. Here they are compiled
  once. The cache's key is the source, so a class that has changed is compiled as usual.
- httpx imports its command line if rich is installed, which only the linter needs.
"""

import marshal
import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder

NAME = "_quiesce_quick_start"
CACHE = os.path.join(sys.prefix, f"{NAME}.{sys.hexversion:x}.marshal")
CACHED_MODULES = ("run.run", "cli", "demo.trainer", "gym", "jobs.job", "local", "testing")


class CompilerHook:
    """An import hook that makes attrs look in `cache` before it compiles."""

    def __init__(self, cache):
        self._cache = cache

    def find_spec(self, name, path=None, target=None):
        if name != "attr._make":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def exec_module(module):
            module.compile = self._compile
            execute(module)

        spec.loader.exec_module = exec_module
        return spec

    def _compile(self, source, filename, mode):
        # The source of `__hash__` contains the hash of this text, which differs between processes.
        salt = filename.replace("generated methods", "generated hash")
        arguments = source.replace(str(hash(salt)), f"hash({salt!r})"), filename, mode
        if arguments not in self._cache:
            self._cache[arguments] = marshal.dumps(compile(*arguments))
        return marshal.loads(self._cache[arguments])


def activate():
    sys.modules["httpx._main"] = None
    if os.path.exists(CACHE):
        with open(CACHE, "rb") as file:
            sys.meta_path.insert(0, CompilerHook(marshal.loads(file.read())))


def install():
    import sysconfig
    from pathlib import Path

    cache = {}
    sys.meta_path.insert(0, CompilerHook(cache))
    for module in CACHED_MODULES:
        import_module(f"quiesce.{module}")
    supervisor = import_module("quiesce.jobs.supervisor")
    for module in (*supervisor.SERVER_MODULES, *supervisor.SANDBOX_MODULES):
        import_module(module)
    Path(CACHE).write_bytes(marshal.dumps(cache))
    packages = Path(sysconfig.get_path("purelib"))
    (packages / f"{NAME}.py").write_text(Path(__file__).read_text())
    # Python may read a .pth file twice, but imports the module once.
    line = f"import os; 'PYTEST_VERSION' in os.environ and __import__('{NAME}')\n"
    (packages / f"{NAME}.pth").write_text(line)


if __name__ == "__main__":
    install()
elif __name__ == NAME:
    activate()
