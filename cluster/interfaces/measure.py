"""Times the cases of each area in turn with their baselines, and prints a Markdown table.

An area is a module in this directory with a function `cases`. That is a generator, so it can keep a cluster running while
its cases are measured.
"""

import argparse
import importlib
import statistics
import time
from pathlib import Path

from case import Action, Case

HELPER_MODULES = {"case", "cluster", "measure"}


def time_once(action: Action) -> float:
    """Return the seconds that an action takes, or those that it reports itself."""
    start = time.perf_counter()
    reported = action()
    return reported if isinstance(reported, float) else time.perf_counter() - start


def format_times(seconds: list[float]) -> str:
    """Format a median with its range, in milliseconds."""
    values = [1000 * value for value in (statistics.median(seconds), min(seconds), max(seconds))]
    digits = 0 if values[0] >= 100 else 1  # noqa: PLR2004
    return "{:,.{digits}f} ({:,.{digits}f} to {:,.{digits}f})".format(*values, digits=digits)


def measure(case: Case, runs: int) -> str:
    """Run a case and its baseline in turn, and return their row. The first run of each only warms up."""
    pairs = [(time_once(case.run), time_once(case.baseline)) for _ in range(1 + runs)][1:]
    ours, theirs = [pair[0] for pair in pairs], [pair[1] for pair in pairs]
    ratio = f"{statistics.median(ours) / statistics.median(theirs):.1f}"
    target = "" if case.target is None else f"{case.target:g}"
    cells = [case.name, case.interface, format_times(ours), case.baseline_name, format_times(theirs), ratio, target]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Measure the areas that the command line names."""
    areas = sorted({path.stem for path in Path(__file__).parent.glob("*.py")} - HELPER_MODULES)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("areas", nargs="*", default=areas, metavar="AREA", help=", ".join(areas))
    arguments = parser.parse_args()

    print("| Case | Interface | Milliseconds | Baseline | Milliseconds | Ratio | Target |\n" + "|---" * 7 + "|")
    for area in arguments.areas:
        for case in importlib.import_module(area).cases():
            print(measure(case, arguments.runs), flush=True)


if __name__ == "__main__":
    main()
