"""Builds token rows, and assembles trajectories from them."""

from __future__ import annotations

import json
import math

from attrs import frozen
from hypothesis import strategies as st

from quiesce.controller import check_row
from quiesce.participants.controller.training_rows import assemble
from quiesce.participants.data_plane.packed import unpack_row
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.servers.policy.capture import CallVersions, build_row
from quiesce.servers.policy.loop_request import read_request
from quiesce.servers.policy.prompt_ids import PromptParser
from tests.harness.model import spans_of

GROWING = ([1, 2], [8]), ([1, 2, 8, 3], [8, 16]), ([1, 2, 8, 3, 8, 16], [24])
IDS = st.lists(st.sampled_from([1, 2]), max_size=3)


@frozen
class Call:
    """One model call.

    `lacks` names a field that its reply omits. `nan_at` is the position in each choice whose
    logprob is NaN.
    """

    prompt: list[int]
    choices: list[list[int]]
    lacks: str | None = None
    nan_at: int | None = None
    has_spans: bool = False
    images: tuple[str, ...] = ()

    def logprob(self, number, choice, position):
        """Return a logprob that is unique to this token within the rollout."""
        return math.nan if position == self.nan_at else -(1 + 100 * number + 10 * choice + position)

    def version(self, number, position):
        return 4 + number + (self.has_spans and position > 0)

    def captured(self, number):
        choices = []
        for index, ids in enumerate(self.choices):
            places = range(len(ids))
            choice = {
                "text": "x" * len(ids),
                "prompt_token_ids": self.prompt,
                "token_ids": ids,
                "logprobs": [self.logprob(number, index, at) for at in places],
                "weight_versions": spans_of([self.version(number, at) for at in places]),
                "routed_experts": f"experts {number}.{index}",
            }
            choices.append({name: value for name, value in choice.items() if name != self.lacks})
        request = json.dumps({"image_data": self.images}).encode()
        versions = CallVersions(4 + number, 4 + number)
        asked = read_request("/v1/completions", request, PromptParser())
        row = unpack_row(build_row(asked, {"choices": choices}, versions))
        return {**row, "incarnation": 1}


def reply_of(captured):
    return RunReply(
        rollout_id="p0_g0", attempt_index=0, result={"reward": 1}, result_digest="", rows=(),
        turns=len(captured), replayed=0,
    )  # fmt: skip


def assembled(captured):
    row = {**assemble(captured, reply_of(captured)), "rollout": "p0_g0"}
    check_row("p0_g0", row)
    return row


def row(*calls):
    """Assemble a training row. Each call is a `Call`, or a pair of a prompt and one choice."""
    calls = [call if isinstance(call, Call) else Call(call[0], [call[1]]) for call in calls]
    return assembled([call.captured(number) for number, call in enumerate(calls)])


@st.composite
def rollouts(draw, lacking):
    """Generate calls from few distinct tokens, so that prompts and choices often coincide."""
    calls, contexts = [], [[1]]
    for _ in range(draw(st.integers(1, 4))):
        prompt = [*draw(st.sampled_from(contexts)), *draw(IDS)]
        choices = draw(st.lists(IDS, min_size=1, max_size=2))
        contexts += [prompt, *([*prompt, *ids] for ids in choices)]
        lacks = draw(st.sampled_from(lacking))
        nan_at = draw(st.sampled_from([None, None, 0, 1])) if len(lacking) > 1 else None
        calls.append(Call(prompt, choices, lacks, nan_at, has_spans=draw(st.booleans())))
    return [*calls, Call([2], [[2]])]
