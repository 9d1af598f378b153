"""ContainerSandbox and GvisorSandbox on real Podman and gVisor."""

import pytest

from quiesce.sandbox import ContainerSandbox, GvisorSandbox
from quiesce.testing import SandboxConformance
from tests.terminal.containers import IMAGE

pytestmark = pytest.mark.terminal


class TestContainerSandbox(SandboxConformance):
    def make(self):
        return ContainerSandbox(IMAGE, scratch=self.folder.parent)


class TestGvisorSandbox(SandboxConformance):
    def make(self):
        return GvisorSandbox(IMAGE, scratch=self.folder.parent)
