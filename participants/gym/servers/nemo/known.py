"""How the sessions of NeMo Gym's own resources servers are saved, by server name.

A name selects only the method. Users edit these servers, so the state itself is found by
inspection. An unlisted server is "restart_only", unless `checkpointed` is told otherwise.
"""

from __future__ import annotations

from typing import Any, Literal

from quiesce.participants.gym.servers.nemo.places import reads_sessions

# Alternatively, a tuple names the dictionaries that are keyed by session id. `()` means stateless.
Sessions = Literal["dictionaries", "replay", "restart_only"]
DICTIONARIES: Sessions = "dictionaries"
RESTART_ONLY: Sessions = "restart_only"

# `make survey-nemo-gym` tests these lists with each supported release.
KEEP_NOTHING = """
    aalcr abstention aegis_v4_safety agentif arc_agi arena_judge asr_with_pc bbq
    bunsenbench_chemistry_mcq calendar circle_click circle_count citation_if deepsearchqa
    equivalence_llm_judge equivalence_rule example_multi_step example_single_tool_call
    example_tool_call_multireward false_statement_judge format_verification frontierscience_judge
    gdp_pdf generative_reward_model google_search gpqa_diamond graphwalks gui_coordinate hotpotqa_qa
    imo_gradingbench imo_proofbench_judge inverse_if jailbreak_detection labbench2_vlm lc_niah
    longmemeval math_advanced_calculations math_formal_lean math_proof_judgement
    math_with_autograder math_with_judge mcqa mrcr multichallenge nvarc omniscience
    over_refusal_detection physics_judge polymath proof_genselect proof_judge proof_verification
    ragtruth rdkit_chemistry reasoning_gym ruler scicodepile simpleqa
    single_step_tool_use_with_argument_comparison spartqa string_match structeval structured_outputs
    swe_pivot swerl_llm_judge terminal_multi_harness terminus_judge text_to_sql ugphysics_judge
    widesearch wmt_translation xlam_fc
"""
KEEP_DICTIONARIES = """
    blackjack browsecomp_advanced_harness conversational_tool_use_simulation example_mcp_weather
    example_multi_turn_gymnasium example_session_state_mgmt indirect_prompt_injection tavily_search
    workplace_assistant
"""
MADE_AGAIN = """
    grl_sokoban grl_tetris math_with_code
"""

KNOWN: dict[str, Sessions | tuple[str, ...]] = {
    **dict.fromkeys(KEEP_NOTHING.split(), ()),
    **dict.fromkeys(MADE_AGAIN.split(), "replay"),
    **dict.fromkeys(KEEP_DICTIONARIES.split(), DICTIONARIES),
}
# Attributes of the two search servers that change, but that no rollout depends on.
DISPENSABLE = ("_num_requests", "_page_cache")


def sessions_of(stock: type[Any]) -> Sessions | tuple[str, ...]:
    """Return how a server class's sessions are saved by default.

    A third-party subclass may hold more state than its base class, so it counts as unlisted.
    """
    package, _, module = stock.__module__.partition(".")
    ours = package == "resources_servers" and module.endswith(".app")
    known = KNOWN.get(module.removesuffix(".app"), RESTART_ONLY) if ours else RESTART_ONLY
    return DICTIONARIES if known == () and reads_sessions(stock) else known
