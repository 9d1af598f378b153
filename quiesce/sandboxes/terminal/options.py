"""The names by which a job refers to terminals, which it imports without any sandbox."""

from typing import Literal

SandboxKind = Literal["container", "docker", "gvisor"]
