"""The names by which a job refers to terminals, which it imports without any sandbox."""

from typing import Literal

SERVICE = "quiesce-terminal"
SandboxKind = Literal["container", "docker", "gvisor"]
