"""Hides httpx2. Import this before Starlette's test client, which prefers httpx2 if installed.

With httpx2 the client sends cookies differently, and NeMo Gym's tests fail even without quiesce.
"""

import sys

sys.modules["httpx2"] = None  # type: ignore[assignment]
