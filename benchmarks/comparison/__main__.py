"""Compare quiesce with plain loops, inspect_ai and two gateways, and print the tables.

docs/reference/comparison.md describes the method.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from attrs import asdict, fields

from benchmarks.comparison import pages
from benchmarks.comparison.evaluation import Evaluation, evaluations, restic
from benchmarks.comparison.figures import Results, blocks, to_json
from benchmarks.comparison.gateways import Load, gateways
from benchmarks.comparison.scenario import Scenario, flag
from benchmarks.comparison.training import training
from benchmarks.measure import timed
from benchmarks.report import machine
from quiesce.demo.processes import raise_on_first_signal

RIVALS = {
    "training": (),
    "evaluation": ("inspect-ai",),
    "gateways": ("agentlightning", "rllm-model-gateway"),
}


def parsed(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, Scenario]:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.comparison", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=RIVALS, default=list(RIVALS), help="the sections to run")
    add("--json", type=Path, metavar="FILE", help="also write the results here")
    add("--record", action="store_true", help="replace these sections' figures in the manual")
    sizes = parser.add_argument_group("sizes of the training job, in the seconds of a real one")
    for size in fields(Scenario):
        sizes.add_argument(
            flag(size.name),
            type=type(size.default),
            default=size.default,
            metavar="N",
            help=f"{size.metadata['help']} (default: {size.default:g})",
        )
    given = parser.parse_args(arguments)
    try:
        scenario = Scenario(**{size.name: getattr(given, size.name) for size in fields(Scenario)})
    except ValueError as error:
        parser.error(str(error))
    if scenario != Scenario() and given.record:
        parser.error("--record needs the default sizes, because the manual describes those.")
    if scenario != Scenario() and "training" not in given.only:
        parser.error("The sizes apply only to the section `training`. Add it to --only.")
    if given.json and (given.json.is_dir() or not given.json.parent.is_dir()):
        parser.error(f"Cannot write {given.json}. Give --json a file in a folder that exists.")
    return given, scenario


def versions_of_rivals(sections: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return each section's versions by package, or exit if something is not installed."""
    if "evaluation" in sections and restic() is None:
        sys.exit(
            "The checkpoints of inspect_ai need restic 0.18, which is not installed. Put it on "
            "PATH, or pass `--only training gateways`."
        )
    try:
        return {name: {one: metadata.version(one) for one in RIVALS[name]} for name in sections}
    except metadata.PackageNotFoundError as error:
        sys.exit(f"{error.name} is not installed. Run `make compare`, which installs it.")


async def measured(scenario: Scenario, versions: dict[str, dict[str, str]]) -> Results:
    """Run the sections that `versions` names, and print the tables of each as it ends."""
    sections = {
        "training": (training, scenario),
        "evaluation": (evaluations, Evaluation()),
        "gateways": (gateways, Load()),
    }
    results = {}
    for name, rivals in versions.items():
        measure, sizes = sections[name]
        print(f"{name}: running", file=sys.stderr)
        with timed() as stretch:
            rows = await measure(sizes)
        results[name] = {"machine": machine(), "setup": asdict(sizes) | rivals, "rows": rows}
        print(*blocks({name: results[name]}).values(), sep="\n\n", end="\n\n", flush=True)
        print(f"{name}: {stretch.took_s:.0f} s", file=sys.stderr)
    return results


def main(arguments: Sequence[str] | None = None) -> None:
    given, scenario = parsed(arguments)
    versions = versions_of_rivals(given.only)
    raise_on_first_signal()
    results = asyncio.run(measured(scenario, versions))
    if given.json:
        given.json.write_text(to_json(results), encoding="utf-8")
    if given.record:
        pages.record(results)


if __name__ == "__main__":
    main()
