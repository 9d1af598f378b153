"""A task's fields reach a real shell's commands unchanged, and are never run."""

import shlex
import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.sandboxes.program.command_line import CommandLine, filled_script

SHELLS = ("sh", "bash")
PIECES = [*" \t\n'\"\\$`*;#()|&<>{}~é", "a", "$(echo ran)", "`echo ran`", "$HOME", "\nEOF\n", "{x}"]
AWKWARD = 'it\'s  "a" $(echo ran) `echo ran` \\ * $HOME\nEOF\n; echo ran #'
# Each prints the field between angle brackets.
LINES = [
    "printf %s \\<{x}\\>",
    'printf %s "<{x}>"',
    "printf %s '<{x}>'",
    "printf '<%s>' {x}",
    "printf '<%s>' \\{x}",
    'printf %s "<"\'{x}\'">" # it\'s {x}',
    ": \"it's\" '\"' \\' # don't\nprintf '<%s>' \"{x}\"",
    'printf %s "$(printf %s "<{x}>")"',
    "printf %s \"$(printf %s '<{x}>')\"",
    "printf %s \"`printf '<%s>' {x}`\"",
    'printf "<%s>" "${unset:-{x}}"',
    "a={x}; (printf '<%s>' \"$a\") 2>&1",
    "case {x} in {x}) printf %s '<{x}>';; esac",
    ": $((1 << 2)); printf %s '<{x}>'",
    'a=$(cat <<EOF\n<{x}>\nEOF\n); printf %s "$a"',
    "head -c -1 <<'EOF'\n<{x}>\nEOF",
    ": <<-EOF\n\tit's\n\tEOF\nprintf %s '<{x}>'",
]


def double_quoted(script):
    return '"' + "".join("\\" * (char in '$`\\"') + char for char in script) + '"'


WRAPPERS = [
    lambda script: f"sh -c {shlex.quote(script)}",
    lambda script: f"sh -c {double_quoted(script)}",
    lambda script: f"env -i /bin/bash -eo pipefail -c -- {double_quoted(script)} name",
    lambda script: f"true && eval {shlex.quote(script)}",
    lambda script: f"bash <<'END{len(script)}'\n{script}\nEND{len(script)}",
    lambda script: f"bash -eo pipefail <<'END{len(script)}'\n{script}\nEND{len(script)}",
    lambda script: f"env sh -s -- a <<'END{len(script)}'\n{script}\nEND{len(script)}",
]


def output_of(command):
    done = subprocess.run(command, capture_output=True, text=True, input="", check=False)
    assert (done.returncode, done.stderr) == (0, ""), command
    return done.stdout


@settings(max_examples=200, deadline=None)
@given(
    st.sampled_from(SHELLS),
    st.sampled_from(LINES),
    st.lists(st.sampled_from(WRAPPERS), max_size=2),
    st.lists(st.sampled_from(PIECES), max_size=6).map("".join),
)
def test_a_field_is_data_at_any_depth_of_quotes_and_shells(shell, script, wrappers, value):
    for wrap in wrappers:
        script = wrap(script)
    assert output_of([shell, "-c", filled_script(script, {"x": value})]) == f"<{value}>"


@pytest.mark.parametrize(
    "command",
    [
        "printf <%s> {x}",
        "sh -c \"printf '<%s>' {x}\"",
        "timeout 60 bash -euo pipefail -c 'printf %s \"<{x}>\"'",
        "bash -c \"printf %s $'<{x}>'\"",
        'sh -c \'printf "<%s>" "$0"\' {x}',
        ["bash", "-c", "bash <<< \"printf %s '<{x}>'\""],
        ["sh", "-c", "sh <<END\nprintf %s '<{x}>'\nEND"],
    ],
)
def test_a_field_is_data_in_a_programs_command(command):
    launch = CommandLine.of(command, {}, {}).launch("name", {"x": AWKWARD}, "http://gateway")
    assert output_of(launch.command) == f"<{AWKWARD}>"


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("script", "value", "output"),
    [
        ("{x}", "echo a; echo b", "a\nb\n"),
        ("sh -c {x}", "echo a; echo b", "a\nb\n"),
        ('true && eval "{x}"', "echo a; echo b", "a\nb\n"),
        ("echo {x} | sh", "echo a; echo b", "a\nb\n"),
        ('echo "echo {x}" | sh', "a; echo b", "a; echo b\n"),
        ('echo "printf %s {x}" | sh', "\\047; echo b #", "\\047; echo b #"),
        ("echo $(({x} + 1))", 41, "42\n"),
        ('printf %s "\\{x}"', "a b", "\\a b"),
    ],
)
def test_a_field_is_run_only_if_it_is_a_whole_script(shell, script, value, output):
    assert output_of([shell, "-c", filled_script(script, {"x": value})]) == output
