"""`python -m tests.lab.race.search [SETTING ...]`: tries settings of hivemind, each for a whole race.

A SETTING is the JSON of `tests.lab.race.theirs.Setting`. Its figures go into the file, beside those tried before.
Without a SETTING, all settings of the file are tried again.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.harness import current_commit, fingerprint, print_progress, to_json
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from tests.lab.race import heat
from tests.lab.race.course import LINKS_MBIT, lay_out
from tests.lab.race.theirs import Setting

TRIED = Path(__file__).parents[3] / "benchmarks/results/race-search.json"
AT_ONCE = 3


def read(path: Path) -> dict[Setting, dict[str, Any]]:
    rows = json.loads(path.read_bytes())["tried"] if path.exists() else []
    tried = {msgspec.convert(row["setting"], Setting): row for row in rows}
    return {setting: row | {"setting": msgspec.to_builtins(setting)} for setting, row in tried.items()}


def setting(text: str) -> Setting:
    try:
        parsed = msgspec.json.decode(text, type=Setting)
    except msgspec.DecodeError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if parsed.link_mbit not in LINKS_MBIT:
        raise argparse.ArgumentTypeError(f"link_mbit is one of {LINKS_MBIT}")
    return parsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", nargs="*", type=setting, metavar="SETTING")
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the peers' logs")
    parser.add_argument("--out", type=Path, default=TRIED, help="the file of tried settings")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    machine = fingerprint()
    settings = options.settings or list(read(options.out))
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.folder or Path(scratch)).absolute()
        courses = lay_out(folder)
        for start in range(0, len(settings), AT_ONCE):
            some = settings[start : start + AT_ONCE]
            results = heat.run([(courses[candidate.link_mbit], candidate) for candidate in some], folder)
            tried = read(options.out)
            for candidate, figures in zip(some, results, strict=True):
                del figures["curve"]
                tried[candidate] = {"setting": candidate, "commit": current_commit(), **figures}
                print_progress(msgspec.json.encode(tried[candidate]).decode())
            options.out.write_text(to_json({"machine": machine, "tried": list(tried.values())}) + "\n")


if __name__ == "__main__":
    main()
