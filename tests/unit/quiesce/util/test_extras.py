"""The install command for each package origin. tests/integration/test_installed.py runs them."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from quiesce.util.importing import install_command
from tests.fresh import REPOSITORY

GIT = {"vcs_info": {"vcs": "git", "commit_id": "abc"}}
METADATA = """Name: quiesce
Requires-Dist: attrs
Requires-Dist: rich>=13; extra == "demo"
Requires-Dist: quiesce[server]; extra == "demo"
Requires-Dist: uvicorn; extra == "server"
Requires-Dist: ray; extra == "tq"
"""


def arguments(folder: Path, *origins: dict[str, Any] | None) -> list[str]:
    """Return the install arguments for the extra `demo`, given one distribution per origin."""
    sites = [folder / f"site-{number}" for number in range(len(origins))]
    for site, origin in zip(sites, origins, strict=True):
        (info := site / "quiesce-1.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text(METADATA)
        if origin:
            (info / "direct_url.json").write_text(json.dumps(origin))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", list(map(str, sites)))
        words = shlex.split(install_command("demo"))
    return words[max(words.index("install"), words.index(sys.executable)) + 1 :]


@pytest.mark.parametrize("flags", [[], ["-e"]])
def test_a_checkout_is_installed_the_same_way_again(flags: list[str], tmp_path: Path) -> None:
    (checkout := tmp_path / "Zoë's work").mkdir()
    origin = {"url": checkout.as_uri(), "dir_info": {"editable": bool(flags)}}
    assert arguments(tmp_path, None, origin) == [*flags, f"{checkout}[demo]"]


@pytest.mark.parametrize("url", ["https://host.invalid/q.git", "ssh://git@host.invalid/q.git"])
def test_a_git_install_stays_on_its_commit(url: str, tmp_path: Path) -> None:
    assert arguments(tmp_path, {"url": url, **GIT}) == [f"quiesce[demo] @ git+{url}@abc"]


@pytest.mark.parametrize("host", ["", "localhost"])
def test_a_local_git_address_gets_the_host_that_older_pips_need(host: str, tmp_path: Path) -> None:
    origin = {"url": f"file://{host}{tmp_path}", **GIT}
    assert arguments(tmp_path, origin) == [f"quiesce[demo] @ git+file://localhost{tmp_path}@abc"]


@pytest.mark.parametrize(
    "origin",
    [
        None,
        {"url": "file:///deleted/quiesce", "dir_info": {}},
        {"url": "https://host.invalid/quiesce.whl", "archive_info": {}},
        {"url": "https://me:secret@host.invalid/q.git", **GIT},
    ],
)
def test_an_unusable_source_falls_back_to_installing_the_dependencies(
    origin: Any, tmp_path: Path
) -> None:
    assert arguments(tmp_path, origin) == ["rich>=13", "uvicorn"]


def test_a_checkout_that_is_only_on_the_path_gets_installed(tmp_path: Path) -> None:
    assert arguments(tmp_path) == ["-e", f"{REPOSITORY.resolve()}[demo]"]
