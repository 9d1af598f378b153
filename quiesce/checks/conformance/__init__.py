"""The test suites that participants, data planes and servers must pass (`quiesce.testing`).

`participant.py` has the tests of `Conformance`. A subclass defines how to create, change and
observe its participant (`plugin.py`). `rules.py` has the rules, each with advice for fixing a
violation.
"""

from quiesce.checks.conformance.participant import Conformance

__all__ = ["Conformance"]
