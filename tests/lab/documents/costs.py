"""Measures how time and memory grow with a document's size, and the memory for mail just below the limit."""

import base64
import json
import random
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from peers.documents.mail.markup import MAX_HTML_BYTES
from tests.lab.documents.content import draw_document
from tests.lab.documents.languages import LANGUAGES
from tests.paths import ROOT

MAX_GROWTH = {"cpu_s": 11, "peak_bytes": 1.25}
"""The most that a document of ten times the size may take, as multiples."""
MAX_MAIL_MEMORY = 3
"""The memory that a large mail must stay below, as a multiple of its size."""
ENDINGS = {"PDF": "pdf", "DOCX": "docx", "HTML": "html", "mail": "eml"}
_LARGE_MAIL_BYTES = 120 * 2**20
_HEADERS = b"From: clerk@example.org\nSubject: Report\nMIME-Version: 1.0\n"


def measure_growth(folder: Path, file_format: str, reader: str) -> dict[str, Any]:
    """Return the costs of the usual and the tenfold document of one format in a set's folder."""
    ending = ENDINGS[file_format]
    small_file = folder / "files" / f"english-libreoffice-clean.{ending}"
    # A shared machine's speed drifts by more than the bar's margin. Both sizes therefore do the same amount of work at
    # the same time on one core. Quick formats are repeated, because the kernel reports CPU time in steps of 10 ms.
    repeats = 1 if file_format == "PDF" else 3
    readings = {folder / "sizes" / f"usual.{ending}": 10 * repeats, folder / "sizes" / f"tenfold.{ending}": repeats}
    usual, tenfold = _measure(reader, readings, small_file)
    return {"format": file_format, "reader": reader, "usual": usual, "tenfold": tenfold}


def grows_within_bar(row: dict[str, Any], figure: str) -> bool:
    is_read = row["tenfold"]["text_bytes"] > 9 * row["usual"]["text_bytes"] > 0
    return is_read and row["tenfold"][figure] <= MAX_GROWTH[figure] * row["usual"][figure]


def measure_large_mail(seed: int) -> list[dict[str, Any]]:
    """Return the costs of mail whose size comes from an attachment, from plain text, or from HTML."""
    generator = random.Random(seed)
    # The English words have a curly apostrophe, so Python needs two bytes for each character of this text.
    lines = draw_document(LANGUAGES[0], generator, sections=20, columns=1).visible_text().splitlines()
    attachment_start = (
        b"Content-Type: multipart/mixed; boundary=part\n\n--part\n\nThe scans are attached.\n--part\n"
        b"Content-Type: application/zip; name=scans.zip\nContent-Transfer-Encoding: base64\n\n"
    )
    paragraphs = "".join(f"<p>{line}</p>\n" for line in lines).encode()
    largest_html = _text_start("html") + paragraphs * (MAX_HTML_BYTES // len(paragraphs))
    scan = base64.encodebytes(generator.randbytes(57_000))
    contents = {
        "an attachment": (attachment_start, scan, b"--part--\n"),
        "plain text": (_text_start("plain"), "".join(f"{line}\n" for line in lines).encode(), b""),
        "a picture in HTML": (_text_start("html") + b'<p>The scan: <img src="data:image/png;base64,', scan, b'">\n'),
        "an attachment, and 4 MiB of HTML": (
            attachment_start.replace(b"\nThe scans are attached.\n", largest_html + b"\n"),
            scan,
            b"--part--\n",
        ),
        "HTML": (_text_start("html"), paragraphs, b""),
    }

    rows = []
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "large.eml")
        for content, (start, repeated, end) in contents.items():
            with path.open("wb") as file:
                file.write(_HEADERS + start)
                file.writelines([repeated] * ((_LARGE_MAIL_BYTES - len(start)) // len(repeated)))
                file.write(end)
            (cost,) = _measure("tapestry", {path: 1})
            rows.append({"content": content, **cost})
    return rows


def _text_start(subtype: str) -> bytes:
    return f"Content-Type: text/{subtype}; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n".encode()


def _measure(reader: str, readings: dict[Path, int], *small_files: Path) -> list[dict[str, Any]]:
    """Read all files at once, each as often as given, and return the cost of one reading of each."""
    with ExitStack() as stack:
        meters = []
        for path, count in readings.items():
            command = [sys.executable, "-m", "tests.lab.documents.meter", reader, path, str(count), *small_files]
            meter = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            meters.append(stack.enter_context(meter))
        for meter in meters:
            meter.stdout.readline()
        for meter in meters:
            meter.stdin.close()
        costs = [json.load(meter.stdout) for meter in meters]
    return [{"file_bytes": path.stat().st_size, **cost} for path, cost in zip(readings, costs, strict=True)]
