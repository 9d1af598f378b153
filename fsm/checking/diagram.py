"""Renders a table as a Mermaid diagram or as Markdown, so that the specs match the code."""

from __future__ import annotations

from quiesce.fsm.tables.table import STAY, StateTable


def mermaid(table: StateTable) -> str:
    """Return the state machine as a Mermaid `stateDiagram-v2`.

    Transitions to the same state are omitted. Events with the same source and target share an
    arrow.
    """
    lines = ["stateDiagram-v2", f"    [*] --> {table.initial}"]
    for state in table.lines:
        if state.step is not None:
            lines.append(f"    {state.name}: {state.name}<br>({state.step})")
        arrows: dict[str, list[str]] = {}
        for event in table.events:
            target = state.moves.get(event, STAY)
            if target not in (STAY, state.name):
                arrows.setdefault(target, []).append(event)
        for target, events in arrows.items():
            lines.append(f"    {state.name} --> {target}: {', '.join(events)}")
        if state.terminal:
            lines.append(f"    {state.name} --> [*]")
    return "\n".join(lines) + "\n"


def markdown(table: StateTable) -> str:
    """Return the table as Markdown, with a line per state and a column per event.

    `=` means that the state stays the same. An empty cell is an error that changes nothing.
    """
    steps = any(state.step for state in table.lines)
    head = ["state", "rollouts", *(["step"] if steps else []), *table.events]
    lines = [_markdown_row(head), _markdown_row(["---"] * len(head))]
    for state in table.lines:
        cells = [f"**{state.name}**", state.rollouts]
        if steps:
            cells.append(f"`{state.step}`" if state.step else "(end)")
        cells += [state.moves.get(event, "") for event in table.events]
        lines.append(_markdown_row(cells))
    return "\n".join(lines) + "\n"


def _markdown_row(cells: list[str]) -> str:
    return "| " + " | ".join(cells) + " |"
