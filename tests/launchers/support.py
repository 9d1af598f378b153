"""Helpers shared by the tests of examples/launchers."""

from tests.fresh import REPOSITORY

EXAMPLES = REPOSITORY / "examples" / "launchers"
ROLLOUTS_PER_STEP = 4


def arguments(folder, model):
    """Return arguments without periodic saves, so only the final save has unfinished turns."""
    return [str(folder), f"--model={model.url}/v1", "--grace-s=300", "--save-every=1h"]


def hold_last_turn(model, step):
    model.holds = lambda prompt, turn: prompt.startswith(f"Game {step}") and turn == 2


def is_held(model, step):
    held = [prompt for prompt, _ in model.held.copy() if prompt.startswith(f"Game {step}")]
    return len(held) == ROLLOUTS_PER_STEP


def steps_in(output):
    return [line for line in output.splitlines() if line.startswith("step ")]
