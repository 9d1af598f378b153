"""Codex, on the responses API. Install it into a folder of its own:

npm install --prefix FOLDER --ignore-scripts @openai/codex@0.177.3
"""

CONFIG = """\
model = "policy"
model_provider = "quiesce"
check_for_update_on_startup = false
web_search = "disabled"

[model_providers.quiesce]
name = "quiesce"
base_url = "{url}/v1"
env_key = "OPENAI_API_KEY"
wire_api = "responses"
stream_idle_timeout_ms = 86400000  # a call may wait for a weight update

[analytics]
enabled = false

[feedback]
enabled = false

[features]
plugins = false
shell_snapshot = false  # it puts a random name into every command, which prevents a replay
"""


def options(folder):
    """Return the options for `ProgramServer` and `check_program`."""
    return {
        "command": [
            *(f"{folder}/node_modules/.bin/codex", "exec", "--skip-git-repo-check"),
            # Codex already runs in a sandbox, and cannot create its own inside that one.
            *("--sandbox", "danger-full-access"),
            "{task}",
        ],
        "files": {"~/.codex/config.toml": CONFIG},
    }
