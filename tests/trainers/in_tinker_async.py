"""The tinker-cookbook example of in_tinker.py, run with `async_config`."""

from contextlib import suppress
from functools import partial

import chz
from tinker_cookbook.rl.rollout_strategy import RetryOnFailure
from tinker_cookbook.tokenizer_utils import register_tokenizer

from tests.trainers import in_tinker

TITLE = f"{in_tinker.TITLE}, asynchronous"
live = partial(in_tinker.live, asynchronous=True)


async def check_glue(folder):
    """Check that a group gets the config's rollout strategy, and leaves `owed` if it fails."""
    register_tokenizer(in_tinker.MODEL, lambda: None)  # This makes creating an environment fail.
    config = in_tinker.train.config_of(str(folder), in_tinker.MODEL, asynchronous=True)
    strategy = RetryOnFailure(max_retries=1)
    config = chz.replace(config, rollout_error_tolerance=strategy)
    for expected in (["1.0", "1.1"], ["1.1"]):
        job = in_tinker.train.rollouts_of(config)
        async with job.running(0) as job.step:
            await job()
            groups = job.get_batch(0)
            assert [group.name for group in groups] == expected
            assert groups[0].loop.rollout_strategy() == strategy
            with suppress(AttributeError):
                await groups[0].run(policy=None)
            assert list(job.owed) == expected[1:]
