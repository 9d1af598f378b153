"""Sandboxes that need no container engine pass the conformance suite, and a faulty one fails."""

import pytest

from quiesce.sandbox import IncompleteState
from quiesce.testing import SandboxConformance
from tests.sandboxes import Lab, as_tool, needs_bubblewrap, needs_containers


@needs_bubblewrap
class TestOverlaySandbox(SandboxConformance):
    def make(self):
        return Lab("layered", self.folder).sandbox


@needs_containers
class TestExecSandbox(SandboxConformance):
    def make(self):
        return Lab("exec", self.folder).sandbox


@needs_bubblewrap
def test_the_suite_fails_a_sandbox_that_silently_loses_processes(tmp_path):
    class Lossy(SandboxConformance):
        def make(self):
            sandbox = Lab("layered", tmp_path).sandbox
            sandbox.save = sandbox.save_files
            return sandbox

    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        Lossy().test_a_process_comes_back_or_the_save_is_refused()


@needs_bubblewrap
async def test_files_are_saved_only_while_no_process_is_alive(lab):
    async with as_tool(lab.sandbox) as box:
        pid = int(await box.sh("sleep 9999 & echo $!"))
        with pytest.raises(IncompleteState):
            await box.save()
        await box.sh(f"kill {pid}; while kill -0 {pid}; do sleep 0.02; done")
        await box.save()
