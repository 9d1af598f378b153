"""Hugging Face's streamed data sets and Pillow's images, as the tasks of a job."""

import json
from functools import partial

import pytest

from quiesce import Job
from quiesce.storage.journal.values import decode_task, encode_task
from tests.jobs import agents
from tests.jobs.model import Model
from tests.jobs.support import options

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(900)]


@pytest.mark.parametrize("mode", ["1", "L", "P", "RGB", "RGBA", "CMYK", "I;16", "F"])
def test_an_image_keeps_its_pixels_and_its_metadata(mode):
    from PIL import Image

    image = Image.effect_noise((9, 5), 80)
    image = image.convert("RGB").quantize(7) if mode == "P" else image.convert(mode)
    image.info["dpi"] = (72, 72)
    image.format = "TIFF"
    copy = decode_task(json.loads(json.dumps(encode_task({"image": image}))))["image"]
    assert (copy.mode, copy.format, copy.info) == (mode, "TIFF", image.info)
    assert (copy.tobytes(), copy.getpalette()) == (image.tobytes(), image.getpalette())


async def looking(task, model):
    await agents.add_up(task, model=model)
    return task["image"].getpixel((0, 0))


@pytest.mark.parametrize("buffer_size", [0, 4])
async def test_a_streamed_data_set_gives_each_task_once_an_epoch(tmp_path, buffer_size):
    import datasets
    from PIL import Image

    images = [Image.new("L", (2, 2), number) for number in range(8)]
    table = datasets.Dataset.from_dict({"name": list("abcdefgh"), "image": images})
    steps = {}
    with Model().running() as model:
        for last_step in (3, 5, None):
            tasks = table.to_iterable_dataset(num_shards=2)
            if buffer_size:
                tasks = tasks.shuffle(seed=1, buffer_size=buffer_size)
            agent = partial(looking, model=f"{model.url}/v1")
            async with Job(
                tmp_path, **options(model.url, agent=agent, tasks=tasks, epochs=2)
            ) as job:
                async for groups in job.stream(2):
                    steps[job.step] = [group[0].reward for group in groups]
                    job.skip_update()
                    if job.step % 2 == 0:
                        await job.checkpoint()
                    if job.step == last_step:
                        break
    assert sorted(reward for step in steps.values() for reward in step) == sorted([*range(8)] * 2)
