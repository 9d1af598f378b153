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
    """For `ProgramServer` and `check_program`."""
    return {
        "command": [
            *(f"{folder}/node_modules/.bin/codex", "exec", "--skip-git-repo-check"),
            # It is in a sandbox already, where it cannot make its own.
            *("--sandbox", "danger-full-access"),
            "{task}",
        ],
        "files": {"~/.codex/config.toml": CONFIG},
    }
