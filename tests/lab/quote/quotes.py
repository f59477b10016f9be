"""Records what `found` quotes for the tutorial's two models, on a CPU and on a gaming GPU. Exit code 1 above the bar.

For comparison, it also quotes the plain preset, whose rounds are as short as possible and never end.
"""

import sys
import tempfile
from contextlib import chdir
from typing import Any

from benchmarks.harness import fingerprint, to_json
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS
from peers.founding.volunteer_costs import quote_volunteer
from tests.governing import change_charter
from tests.lab.quote import tutorial

BAR_BYTES = 20 * 10**9


def quote(model: str, machine: str) -> dict[str, Any]:
    charter, printed = tutorial.found(machine, model, machine)
    options = RunOptions(peers=1, tflops=tutorial.TFLOPS[machine])
    plain = HOME_LINKS.complete(change_charter(charter, run={"rests_after_plan": False}), options)
    return {
        "model": model,
        "machine": machine,
        "planned_tokens": charter.lr_decay.tokens,
        "round_s": charter.training.round_seconds,
        "quote": printed["costs"],
        "plain_round_s": plain.training.round_seconds,
        "plain_quote": quote_volunteer(plain, options),
    }


def main() -> int:
    result = {"command": "python -m tests.lab.quote.quotes", "machine": fingerprint(), "bar_bytes": BAR_BYTES}
    rows: list[dict[str, Any]] = []
    for model in (tutorial.PYTHIA, tutorial.SMOLLM):
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            tutorial.prepare_text(model)
            rows += [quote(model, machine) for machine in tutorial.TFLOPS]
    print(to_json(result | {"rows": rows}))
    return 0 if all(row["quote"]["traffic_bytes"] < BAR_BYTES for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
