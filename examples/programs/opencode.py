"""OpenCode, on the chat completions API. Install it into a folder of its own:

npm install --prefix FOLDER --ignore-scripts opencode-ai@1.19.5
"""

import json
import platform

CPU = "arm64" if platform.machine() == "aarch64" else "x64"
PROVIDER = {
    "npm": "@ai-sdk/openai-compatible",
    "options": {
        "baseURL": "{url}/v1",
        "apiKey": "unused",
        # A call may wait for a long generation, a save or a weight update.
        "timeout": False,
        "headerTimeout": False,
    },
    "models": {"policy": {}},
}
CONFIG = {
    "provider": {"quiesce": PROVIDER},
    "enabled_providers": ["quiesce"],
    "model": "quiesce/policy",
    "permission": "allow",
    "autoupdate": False,
    "share": "disabled",
}


def options(folder):
    """Return the options for `ProgramServer` and `check_program`."""
    return {
        "command": [
            # Without install scripts, only the platform's package has an `opencode` binary.
            f"{folder}/node_modules/opencode-linux-{CPU}/bin/opencode",
            *("run", "--title", "rollout"),  # otherwise it asks the model for a title
            "{task}",
        ],
        "env": {
            "OPENCODE_DISABLE_AUTOUPDATE": "1",
            "OPENCODE_DISABLE_DEFAULT_PLUGINS": "1",
            "OPENCODE_DISABLE_LSP_DOWNLOAD": "1",
            "OPENCODE_DISABLE_MODELS_FETCH": "1",
        },
        "files": {"~/.config/opencode/opencode.json": json.dumps(CONFIG)},
    }
