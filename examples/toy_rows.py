"""Writes toy data for trl_dpo.py and trl_grpo.py. The task is to name the larger of two digits.

    python examples/toy_rows.py ada-data --digits 01234

The folder gets preference pairs for DPO, problems for GRPO, and a policy that labels both as open.
"""

import argparse
import itertools
import json
from pathlib import Path

POLICY = """\
version = 2

[[dataset]]
name = "digits"
files = ["*.jsonl"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "en"
uses = ["shared-base"]
"""


def main() -> None:
    options = read_options()
    pairs = []
    problems = []
    for first, second in itertools.permutations(options.digits, 2):
        prompt = f"The larger of {first} and {second} is"
        smaller, larger = sorted((first, second))
        pairs.append({"prompt": prompt, "chosen": f" {larger}", "rejected": f" {smaller}"})
        problems.append({"prompt": prompt, "answer": larger})

    options.folder.mkdir(parents=True, exist_ok=True)
    write_rows(options.folder / "pairs.jsonl", pairs)
    write_rows(options.folder / "problems.jsonl", problems)
    (options.folder / "policy.toml").write_text(POLICY)
    print(f"{len(pairs)} pairs and {len(problems)} problems in {options.folder}")


def write_rows(path: Path, rows: list[dict[str, str]]) -> None:
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Write toy data for the DPO and GRPO examples.")
    parser.add_argument("folder", type=Path, help="the data folder to create")
    parser.add_argument("--digits", default="0123456789", help="the digits to compare")
    options = parser.parse_args()
    if options.folder.exists():
        parser.error(f"{options.folder} exists: name a new folder, so that no data or policy is overwritten")
    return options


if __name__ == "__main__":
    main()
