"""Claude Code, on the messages API. Install it into a folder of its own:

npm install --prefix FOLDER --ignore-scripts @anthropic-ai/claude-code@2.1.358
"""

import platform

CPU = "arm64" if platform.machine() == "aarch64" else "x64"


def options(folder):
    """Return the options for `ProgramServer` and `check_program`.

    Claude Code finds the model through ANTHROPIC_BASE_URL. Limit its turns with the server's
    `max_turns`, because a handoff resets `--max-turns`.
    """
    return {
        "command": [
            # Without install scripts, only the platform's package has a `claude` binary.
            f"{folder}/node_modules/@anthropic-ai/claude-code-linux-{CPU}/claude",
            *("--model", "policy", "--allowedTools", "Bash,Edit,Read,Write"),
            *("--print", "{task}"),
        ],
        "env": {
            # A call may wait for a long generation, a save or a weight update.
            "API_TIMEOUT_MS": "86400000",
            "CLAUDE_STREAM_IDLE_TIMEOUT_MS": "1800000",  # the most that it accepts
            # A restore would lose the folder that an earlier command changed into.
            "CLAUDE_BASH_MAINTAIN_PROJECT_WORKING_DIR": "1",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "DISABLE_AUTOUPDATER": "1",
            "DISABLE_ERROR_REPORTING": "1",
            "DISABLE_TELEMETRY": "1",
        },
        # A replay needs both options. Claude Code's commands mention its own files, whose names
        # differ at each start. It also prepares its shell with two commands whose results it needs.
        "random_names": [
            r"snapshot-bash-[\w-]+\.sh",
            # It adds a test of its guard for `rm` to each command, until one has really run.
            r"rm-guard/\w+/rm && (PATH=.*? _cc_rm_ran=1 && )?",
            r"claude-\w+-cwd( && : .*_cc_rm_ran.*)?$",
        ],
        "helper_commands": [
            r"^\s*\\builtin echo '--- claude-code-snapshot-started",
            r"^\{ 'eval' .* && env$",
        ],
    }
