"""The table of patches lists exactly what a job's processes replace."""

import pkgutil

import pytest

from quiesce import Job
from quiesce.replay.patches.table import PATCHES
from tests.jobs import patch_scan

pytestmark = pytest.mark.new_interpreters


def names_in(groups):
    pairs = (pair for group in groups for pair in group.names.items())
    return {f"{owner}.{name}" for owner, names in pairs for name in names.split()}


def exists(name):
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError, ValueError):
        return False
    return True


def spellings(name):
    return {name, name.replace("httpx2.", "httpx."), f"{name.rpartition('.')[0]}.*"}


async def test_the_table_matches_a_real_worker_and_tool(model, tmp_path):
    tools = {"tool": patch_scan.tool}
    async with Job(tmp_path, agent=patch_scan.agent, model=model.url, tools=tools) as job:
        [[rollout]] = await job.play(1, [{}])
    found = rollout.result["worker"] + rollout.result["tool"]
    listed = names_in(PATCHES)
    assert [names for names in found if all(map(listed.isdisjoint, map(spellings, names)))] == []
    expected = filter(exists, names_in(group for group in PATCHES if not group.condition))
    assert set(expected).difference(*found) == set()
