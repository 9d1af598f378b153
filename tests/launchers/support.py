"""What the tests of examples/launchers share."""

from tests.fresh import REPOSITORY

EXAMPLES = REPOSITORY / "examples" / "launchers"
ROLLOUTS_PER_STEP = 4


def arguments(folder, model):
    """Without periodic saves, only the last save can have the turns of an unfinished step."""
    return [str(folder), f"--model={model.url}/v1", "--grace-s=300", "--save-every=1h"]


def hold_last_turn(model, step):
    model.holds = lambda prompt, turn: prompt.startswith(f"Game {step}") and turn == 2


def is_held(model, step):
    held = [prompt for prompt, _ in model.held.copy() if prompt.startswith(f"Game {step}")]
    return len(held) == ROLLOUTS_PER_STEP


def steps_in(output):
    return [line for line in output.splitlines() if line.startswith("step ")]
