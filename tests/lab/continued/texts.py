"""Real German and English documents: Debian's fortunes, and Python's manual as English that no peer sees."""

import json
import random
import re
from pathlib import Path
from pydoc_data.topics import topics

from peers.demo.text.debian import unpack

LICENCES = {"german": "GPL-2.0-or-later", "english": "BSD-3-Clause"}
_HELD_OUT = 600


def write_texts(folder: Path) -> dict[str, list[str]]:
    """Writes the folders `german` and `english` without a policy. Returns unseen documents of each kind."""
    (folder / "debian").mkdir()
    unpack(("fortunes", "fortunes-de"), folder / "debian", lambda _: None)
    fortunes = folder / "debian/unpacked/usr/share/games/fortunes"
    unseen: dict[str, list[str]] = {}
    for name, place in (("german", fortunes / "de"), ("english", fortunes)):
        documents = _documents(place)
        unseen[name] = documents[:_HELD_OUT]
        for part, texts in ((name, documents[_HELD_OUT:]), (f"unseen-{name}", unseen[name])):
            (folder / part).mkdir()
            (folder / part / "text.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return unseen | {"english_manual": list(dict.fromkeys(topics.values()))}


def _documents(place: Path) -> list[str]:
    """Shuffled, with one document for each beginning, so that no unseen one is a copy of a trained one.

    Line breaks and indents are removed: learning those would lower the loss without any German.
    """
    files = [path for path in sorted(place.glob("*.u8")) if path.exists() and "ascii" not in path.name]
    texts = (" ".join(text.split()) for path in files for text in path.read_text("utf-8", "ignore").split("\n%\n"))
    distinct = list({re.sub(r"\W", "", text.lower())[:40]: text for text in texts if 100 < len(text) < 1500}.values())
    random.Random(0).shuffle(distinct)
    return distinct
