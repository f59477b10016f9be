"""Real German and English documents: Debian's fortunes, and Python's manual as English that no peer sees."""

import json
from pathlib import Path

from benchmarks.python_reference import reference_pages
from benchmarks.scaling.continued_task import fetch_fortunes

LICENCES = {"german": "GPL-2.0-or-later", "english": "BSD-3-Clause"}
_HELD_OUT = 600


def write_texts(folder: Path) -> dict[str, list[str]]:
    """Writes the folders `german` and `english` without a policy. Returns unseen documents of each kind."""
    (folder / "debian").mkdir()
    unseen: dict[str, list[str]] = {}
    for name, documents in fetch_fortunes(folder / "debian", lambda _: None).items():
        unseen[name] = documents[:_HELD_OUT]
        for part, texts in ((name, documents[_HELD_OUT:]), (f"unseen-{name}", unseen[name])):
            (folder / part).mkdir()
            (folder / part / "text.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return unseen | {"english_manual": list(dict.fromkeys(reference_pages()))}
