"""Someone who evaluates an agent has no trainer, so `quiesce run` never speaks of one."""

import ast
import re
from fnmatch import fnmatch

from tests.fresh import REPOSITORY

JARGON = re.compile(r"(?i)\b(trainers?|participants?|mask(s|ed|ing)?|snapshot root)\b")
# Files, or definitions in them, whose texts may have these words, by the reason.
EXEMPT = {
    "other commands and integrations": (
        "quiesce/cli/[!r]*",
        "quiesce/cli/r[!u]*",
        "quiesce/query/*",
        "quiesce/integrations/verl/*",
        "quiesce/demo/*",
        "fsm/checking/*",
        "participants/local/*",
        "quiesce/checks/*",
        "storage/memory/*",
        "storage/bucket/root.py:BucketRoot.maintenance_lock",
        "storage/bucket/root.py:BucketRoot._identity",
        "storage/format/names.py:name_in",
        "quiesce/monitoring/status.py:status_lines",
        "quiesce/integrations/nemo_gym/*",
        "storage/journal/recorder.py:",
    ),
    "steps, checkpoints, pauses and training rows": (
        "quiesce/engine/failures.py:_WITH_CHECKPOINTS",
        "quiesce/jobs/job.py:Job.__init__",
        "quiesce/jobs/job.py:Job._checkpointing",
        "quiesce/jobs/job.py:Job._restore",
        "quiesce/jobs/lifecycle/checkpoint_state.py:*",
        "quiesce/jobs/playing/controllers.py:SourceKind.OTHER",
        "quiesce/jobs/playing/controllers.py:JobController.outdated_groups",
        "quiesce/jobs/playing/side_rollouts.py:SideRollouts.submit",
        "participants/controller/controller.py:RlController.mask",
        "participants/controller/loader.py:StepLoader.put_back",
        "participants/controller/losses.py:RestoreLosses.report",
        "participants/controller/losses.py:RestoreLosses.step_requested",
        "participants/controller/restoring.py:_align_with_checkpoint",
        "participants/controller/steps.py:*",
        "participants/controller/training_queue.py:AnchorCheck.*",
        "participants/controller/trajectory.py:*",
        "fsm/ports/outcome.py:SkipReason.OPTIMIZER_COMMIT",
        "fsm/ports/outcome.py:SkipReason.HELD_OFF",
        "fsm/ports/outcome.py:SkipReason.PAUSED",
        "fsm/ports/outcome.py:*Reason.*TRAINER*",
        "fsm/running/engine.py:SnapshotEngine._prune",
        "fsm/running/pause_steps.py:*",
        "fsm/running/save_steps.py:SaveSteps.cut",
        "fsm/running/save_steps.py:SaveSteps._fix_anchor",
    ),
    "mistakes in assembling an engine by hand": (
        "quiesce/engine/engine.py:Engine.hand_over",
        "participants/gym/client/topology.py:_unknown_replicas",
        "fsm/ports/participant.py:*",
        "fsm/ports/token.py:*",
        "storage/base/store.py:BaseStore.begin",
        "storage/format/lineage.py:check_take_over",
    ),
    "another meaning of the word": ("quiesce/sandboxes/backends/overlay.py:_cause",),
}


def texts_of(path):
    """Yield each string with several words that is not a docstring, with its definition's name."""

    def visit(node, names):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            yield ".".join(names), node.value
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            if isinstance(node, ast.Assign) and len(names) < 2:
                names = [*names, ast.unparse(node.targets[0])]
            elif isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                names = [*names, node.name]
            for child in ast.iter_child_nodes(node):
                yield from visit(child, names)

    return visit(ast.parse(path.read_text()), [])


def test_no_text_that_a_run_can_print_has_the_words_of_training():
    found = {
        f"{path.relative_to(REPOSITORY)}:{name}": text
        for package in ("quiesce", "participants", "fsm", "storage")
        for path in (REPOSITORY / package).rglob("*.py")
        if JARGON.search(path.read_text())
        for name, text in texts_of(path)
        if JARGON.search(text)
    }
    exempt = [pattern for patterns in EXEMPT.values() for pattern in patterns]
    assert {
        place: text
        for place, text in found.items()
        if not any(fnmatch(place, pattern) for pattern in exempt)
    } == {}
