"""Checks that packing ten times as many conversations or documents takes ten times as long, and hardly more memory.

Run it with `make lab NAME=packing`, or alone with `python -m tests.lab.packing.growth`.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint
from peers.models.locate import resolve
from tests.lab.packing.__main__ import MODEL, _packed
from tests.lab.packing.texts import _rows
from tests.summary import write_summary
from tests.unit.peers.data.sample_documents import docx_paragraph, make_docx, make_epub, make_mail, make_pdf

BARS = {"cpu_s": 11, "peak_bytes": 1.25}
"""The most that ten times the data may take, as multiples."""


def _lines(number: int, count: int, width: int) -> list[str]:
    """Return text number `number` as `count` lines of `width` characters. Every tenth text is a duplicate."""
    if number % 10 == 9:
        number -= 1
    rows = _rows(True, 10**7)
    text = " ".join([str(number), *(rows[(7 * number + at) % len(rows)] for at in range(7))])
    return [text[at * width : (at + 1) * width] for at in range(count)]


def conversations(folder: Path, count: int) -> None:
    with (folder / "chats.jsonl").open("w") as file:
        for number in range(count):
            turns = zip(("user", "assistant") * 2, _lines(number, 4, 250), strict=True)
            print(json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}), file=file)


def documents(folder: Path, count: int) -> None:
    for number in range(count):
        lines = _lines(number, 100, 100)
        ending = ("pdf", "docx", "html", "epub", "eml")[number // 10 % 5]
        html = "".join(f"<p>{line}</p>" for line in lines)
        match ending:
            case "pdf":
                data = make_pdf("\n".join(lines[:50]), "\n".join(lines[50:]))
            case "docx":
                data = make_docx("".join(map(docx_paragraph, lines)))
            case "eml":
                data = make_mail("Report", "\n".join(lines))
            case _:
                data = make_epub(html) if ending == "epub" else html.encode()
        (folder / f"{number}.{ending}").write_bytes(data)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.packing.growth", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    tokenizer = resolve(MODEL, weights=False).folder
    runs: dict[str, list[dict[str, Any]]] = {}
    for write, usual in ((conversations, 2000), (documents, 500)):
        for count in (usual, 10 * usual):
            with tempfile.TemporaryDirectory() as scratch:
                folder = Path(scratch, "text")
                folder.mkdir()
                write(folder, count)
                runs.setdefault(write.__name__, []).append({"count": count, **_packed(folder, tokenizer)})
    write_summary(options.out, machine, parser.prog, {"tokenizer": MODEL, "bars": BARS, "runs": runs})
    return int(any(large[key] > bar * small[key] for small, large in runs.values() for key, bar in BARS.items()))


if __name__ == "__main__":
    sys.exit(main())
