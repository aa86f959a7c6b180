"""Prints where the time of the last `.ci/run` went: its stages, and the costliest folders and files of tests.

    python scripts/tools/durations.py [FOLDER] [--top N]

All times are elapsed seconds. Stages overlap and tests run side by side, so the sums exceed the length of the run.
A test's time includes its setup and teardown, so a shared fixture counts for the first test that uses it.
"""

import argparse
from collections import defaultdict
from pathlib import Path
from xml.etree import ElementTree

LAST_RUN = Path(__file__).resolve().parents[2] / ".ci/durations"


def print_stages(folder: Path) -> None:
    """Print when each stage started and how long it took, in the order of their starts."""
    rows = [line.split("\t") for line in (folder / "stages.tsv").read_text().splitlines()]

    print(f"\n{'seconds':>8} {'start':>6}  stage")
    for stage, start, end in sorted(rows, key=lambda row: int(row[1])):
        print(f"{int(end) - int(start):8} {start:>6}  {stage}")


def read_tests(folder: Path) -> list[tuple[str, float]]:
    """Return the file and the duration of each test in the JUnit XML reports of all stages."""
    tests = []
    for report in sorted(folder.glob("*/*.xml")):
        for case in ElementTree.parse(report).iter("testcase"):
            # A file that could not be collected has a name, but no class name.
            dotted_name = case.attrib["classname"] or case.attrib["name"]
            folders, prefix, rest = dotted_name.partition(".test_")
            module = folders + prefix + rest.partition(".")[0]
            tests.append((module.replace(".", "/") + ".py", float(case.attrib["time"])))
    return tests


def print_costliest(title: str, tests: list[tuple[str, float]], top: int) -> None:
    """Sum the durations of `tests` by their names, and print the `top` largest sums."""
    groups = defaultdict(list)
    for name, seconds in tests:
        groups[name].append(seconds)

    print(f"\n{'seconds':>8} {'tests':>6}  {title}")
    for name in sorted(groups, key=lambda name: -sum(groups[name]))[:top]:
        print(f"{sum(groups[name]):8.0f} {len(groups[name]):6}  {name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", nargs="?", type=Path, default=LAST_RUN, help="default: .ci/durations")
    parser.add_argument("--top", type=int, default=10, help="number of folders and of files to list (default: 10)")
    arguments = parser.parse_args()
    if not (arguments.folder / "stages.tsv").is_file():
        parser.error(f"{arguments.folder} has no stages.tsv. Run .ci/run first, or name the folder of a CI artifact")

    print_stages(arguments.folder)

    if tests := read_tests(arguments.folder):
        by_folder = [(file.rpartition("/")[0], seconds) for file, seconds in tests]
        print_costliest("folder, without its subfolders", by_folder, arguments.top)
        print_costliest("file", tests, arguments.top)
        print(f"{sum(seconds for _, seconds in tests):8.0f} {len(tests):6}  all files")


if __name__ == "__main__":
    main()
