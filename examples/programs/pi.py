"""pi, on the chat completions API. Install it into a folder of its own:

npm install --prefix FOLDER --ignore-scripts @mariozechner/pi-coding-agent@0.73.1
"""

import json

PROVIDER = {
    "baseUrl": "{url}/v1",
    "api": "openai-completions",
    "apiKey": "unused",
    "models": [{"id": "policy"}],
}
SETTINGS = {"retry": {"provider": {"timeoutMs": 86_400_000}}}  # a call may wait for a weight update


def options(folder):
    """Return the options for `ProgramServer` and `check_program`."""
    return {
        "command": [
            f"{folder}/node_modules/.bin/pi",
            *("--offline", "--provider", "quiesce", "--model", "policy"),
            *("--print", "{task}"),
        ],
        "env": {"PI_OFFLINE": "1", "PI_TELEMETRY": "0"},
        "files": {
            "~/.pi/agent/models.json": json.dumps({"providers": {"quiesce": PROVIDER}}),
            "~/.pi/agent/settings.json": json.dumps(SETTINGS),
        },
    }
