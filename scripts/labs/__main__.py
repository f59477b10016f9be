"""Lists the labs and the state of their results, or runs the lab that is named: `make lab [NAME=x]`."""

import argparse
import difflib
import signal
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from scripts.labs.running import run_lab
from scripts.labs.staleness import Checkout, State
from scripts.labs.table import TABLE, Lab, LabError, read_labs

_ROW = "{:<14} {:<8} {:<12} {}"


def list_labs(root: Path, labs: Mapping[str, Lab]) -> None:
    """Print each lab with the state of its worst result, and below it the results that are not current."""
    checkout = Checkout(root)
    counts = Counter[State]()
    print(_ROW.format("lab", "results", "duration", "purpose"))
    for lab in labs.values():
        verdicts = checkout.judge(lab)
        states = [verdict.state for verdict in verdicts]
        counts.update(states)

        worst_state = max(states).name.lower() if states else "-"
        print(_ROW.format(lab.name, worst_state, lab.duration, lab.purpose))
        for verdict in verdicts:
            if verdict.state != State.CURRENT:
                print(_ROW.format("", "", "", f"  {verdict.result}: {verdict.reason}"))

    totals = ", ".join(f"{counts[state]} {state.name.lower()}" for state in State)
    print(f"\nResults: {totals}.")
    print(f"Run a lab with `make lab NAME=x`. {TABLE} has its commands, and what it needs.")


def find_lab(labs: Mapping[str, Lab], name: str) -> Lab:
    """Return the lab of this name, or raise a `LabError` that suggests similar names."""
    if name in labs:
        return labs[name]
    similar = difflib.get_close_matches(name, labs)
    suggestion = f" Did you mean {' or '.join(similar)}?" if similar else ""
    raise LabError(f"There is no lab '{name}'.{suggestion} `make lab` lists them all.")


def main(root: Path, arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.labs", description=__doc__)
    parser.add_argument("name", nargs="?", help="the lab to run")
    name = parser.parse_args(arguments).name
    try:
        labs = read_labs(root)
        if name is None:
            list_labs(root, labs)
        else:
            run_lab(root, find_lab(labs, name))
    except LabError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `make lab | head` ends without a traceback
    sys.exit(main(Path(__file__).parents[2], sys.argv[1:]))
