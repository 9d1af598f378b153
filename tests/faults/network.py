"""An object store behind a network that fails on demand: a shim over `obstore`."""

from __future__ import annotations

from typing import Any, Literal

import obstore
import pytest
from obstore.exceptions import GenericError

from quiesce.storage.bucket import requests as bucket

# How a request fails: it never arrives, its response is lost, or its first response is lost and
# the client sends it again, as obstore does automatically.
Fault = Literal["not sent", "no answer", "sent twice"]


class FaultyNetwork:
    """Counts requests, and fails `lasting` of them in a row, starting at number `fail_at`."""

    def __init__(self, fail_at: int, fault: Fault = "not sent", lasting: int = 1) -> None:
        self.fail_at, self.fault, self.lasting = fail_at, fault, lasting
        self.count = 0
        self.failed: list[str] = []

    @property
    def reached(self) -> bool:
        return bool(self.failed)

    def install(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(bucket, "obstore", self)

    def __getattr__(self, name: str) -> Any:
        def request(*arguments: Any, **options: Any) -> Any:
            self.count += 1
            if not self.fail_at <= self.count < self.fail_at + self.lasting:
                return getattr(obstore, name)(*arguments, **options)
            self.failed.append(name)
            if self.fault != "not sent":
                getattr(obstore, name)(*arguments, **options)
            if self.fault == "sent twice":
                return getattr(obstore, name)(*arguments, **options)
            raise GenericError(f"{name}: injected: {self.fault}")

        return request
