"""mini-swe-agent, on the chat completions API. Install it into a folder of its own, with the Python
that runs the server, because the sandbox sees no other one:

python -m venv FOLDER && FOLDER/bin/pip install mini-swe-agent==3.1.0
"""


def options(folder):
    """Return the options for `ProgramServer` and `check_program`.

    mini-swe-agent finds the model through OPENAI_API_BASE. Limit its turns with the server's
    `max_turns`, because a handoff resets `step_limit`.
    """
    return {
        "command": [
            f"{folder}/bin/mini",
            *("--yolo", "--exit-immediately", "--model", "openai/policy"),
            # It cannot look up the policy's context length. Any --config replaces its own file.
            *("--config", "mini.yaml", "--config", "model.context_window=32768"),
            *("--task", "{task}"),
        ],
        "env": {
            "MSWEA_CONFIGURED": "true",  # otherwise it asks questions at its first start
            "MSWEA_COST_TRACKING": "ignore_errors",  # the policy has no price
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",  # otherwise it downloads the prices
        },
    }
