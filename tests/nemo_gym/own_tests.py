"""Runs NeMo Gym's own tests against wrapped servers: `python -m tests.nemo_gym.own_tests`.

`FOLDERS` lists the folders of nemo-gym whose tests need no other dependencies.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from pathlib import Path

FOLDERS = {
    "responses_api_agents": (
        "gymnasium_agent", "non_executing_simple_agent", "proof_refinement_agent", "simple_agent",
        "tool_simulation_agent",
    ),
    "responses_api_models": ("openai_model", "vllm_model"),
    "resources_servers": (
        "blackjack", "example_mcp_weather", "example_multi_step", "example_multi_turn_gymnasium",
        "example_session_state_mgmt", "example_single_tool_call", "indirect_prompt_injection",
        "workplace_assistant",
    ),
}  # fmt: skip
# Bypass our pytest configuration: the warnings are NeMo Gym's, and its test modules share a name.
AS_THEIRS = ["-c", os.devnull, "--import-mode=importlib", "-o", "asyncio_mode=auto", "-q"]
PLUGINS = ["-p", "no:cacheprovider", "-p", "tests.nemo_gym.wrapped", "--disable-warnings"]
# Tests of NeMo Gym 0.7. The first reads a file that the wheel lacks. The second expects both an
# exception and a 500 from an app without the exception middleware that every running server has.
LEFT_OUT = "not test_documented_tool_count and not test_response_preparation_failure"


def main() -> None:
    found = []
    for package, names in FOLDERS.items():
        spec = importlib.util.find_spec(package)
        assert spec is not None, f"{package} comes with nemo-gym"
        folders = spec.submodule_search_locations or ()
        (root,) = (Path(folder) for folder in folders if "site-pack" in folder)
        found += [str(root / name) for name in names]
    command = [sys.executable, "-m", "pytest", *AS_THEIRS, *PLUGINS, "--rootdir", "/", *found]
    os.execv(sys.executable, [*command, "-k", LEFT_OUT])


if __name__ == "__main__":
    main()
