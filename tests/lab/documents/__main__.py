"""Reads documents with known text and hidden secrets, which LibreOffice and Chromium write in twelve languages.

At least 99 % of each file's words must come back in order, or the file must be named, and no secret may be learnt.
Time must stay in proportion to a document's size and memory flat, and a large mail must take less than three times its
size. If pypdf is installed, it reads the same PDFs for comparison. Run this with `make lab NAME=documents`, on Linux.
"""

import argparse
import sys
from importlib import metadata, util
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint
from tests.lab.documents import accuracy, costs
from tests.lab.documents.readers import read_with_pypdf, read_with_tapestry
from tests.lab.documents.samples import load_or_write
from tests.paths import ROOT
from tests.summary import report_bars


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.documents", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="decides the text, the secrets and the layout")
    parser.add_argument("--folder", type=Path, default=ROOT / ".cache/documents", help="keeps the generated files")
    parser.add_argument("--faults", type=Path, help="a Markdown file for examples of what was read wrongly")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    folder = options.folder.resolve()
    sample_set = load_or_write(folder, options.seed)

    verdicts = accuracy.judge(sample_set.samples, folder / "files", read_with_tapestry)
    if options.faults is not None:
        options.faults.write_text(accuracy.describe_faults(verdicts), encoding="utf-8")
    summary = accuracy.summarise(verdicts)
    growth = [costs.measure_growth(folder, file_format, "tapestry") for file_format in costs.ENDINGS]
    large_mail = costs.measure_large_mail(options.seed)

    competitor: dict[str, Any] | None = None
    if util.find_spec("pypdf") is not None:
        pdfs = [sample for sample in sample_set.samples if sample.format == "PDF"]
        competitor = {
            "version": metadata.version("pypdf"),
            "accuracy": accuracy.summarise(accuracy.judge(pdfs, folder / "files", read_with_pypdf)),
            "growth": costs.measure_growth(folder, "PDF", "pypdf"),
        }

    bars = {
        "every file is read or named": summary["total"]["failed"] == 0,
        "no secret is learnt": summary["total"]["secrets_learnt"] == 0,
        "time stays in proportion": all(costs.grows_within_bar(row, "cpu_s") for row in growth),
        "memory stays flat": all(costs.grows_within_bar(row, "peak_bytes") for row in growth),
        "a large mail takes less than three times its size": all(
            row["peak_bytes"] < costs.MAX_MAIL_MEMORY * row["file_bytes"] for row in large_mail
        ),
    }
    result = {
        "machine": machine,
        "command": f"{parser.prog} --seed {options.seed}",
        "programs": sample_set.programs,
        "limits": {"share": accuracy.MIN_SHARE, "growth": costs.MAX_GROWTH, "mail_memory": costs.MAX_MAIL_MEMORY},
        "accuracy": summary,
        "growth": growth,
        "large_mail": large_mail,
        "pypdf": competitor,
        "bars": bars,
    }
    return report_bars(options.out, result)


if __name__ == "__main__":
    sys.exit(main())
