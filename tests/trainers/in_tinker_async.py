"""The same with `async_config`."""

from functools import partial

from tests.trainers import in_tinker

TITLE = f"{in_tinker.TITLE}, asynchronous"
live = partial(in_tinker.live, asynchronous=True)
