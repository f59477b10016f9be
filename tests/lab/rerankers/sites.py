"""Makes three sites' retrieval tasks from Debian packages: `python -m tests.lab.rerankers.sites FOLDER`.

    manuals     a page's summary -> the start of its description    Linux man-pages, by Michael Kerrisk and many others
    computing   a term -> its definition                            FOLDOC, edited by Denis Howe
    senses      a word in a sentence -> the sense that it has       WordNet 3.0, by Princeton University

Related pairs of a query and a passage form *groups* of four, and a query's candidates are the passages of its group.
Every passage is thus right once and wrong three times, so a model that ignores the query cannot beat chance. Splits
consist of whole groups, and no query or passage is in two groups.
"""

import argparse
import gzip
import json
import random
import re
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import print_progress
from peers.demo.text import debian, groff

CANDIDATES = 4
SPLIT_QUERIES = {"test": 280, "validation": 40, "train": 480}
"""The same for all sites, and about as many as the manual pages have."""
PACKAGES_FILE = "packages.json"
_PACKAGES = ("manpages-dev", "dict-foldoc", "wordnet-base")
_MIN_DEFINITION_WORDS = 8
# A script can read its whole data folder, so the policy must allow training even on the validation queries.
_POLICY = """version = 2

[[dataset]]
name = "{site}"
files = ["train.jsonl", "validation.jsonl"]
field = "positive"
label = "open"
residency = "DE"
licence = "{licence}"
language = "en"
uses = ["shared-base"]
"""


class Pair(NamedTuple):
    topic: str
    """Only pairs of one topic form a group."""
    query: str
    passage: str


def read_manuals(usr_share: Path) -> Iterator[Pair]:
    """Yield the pages of each section in alphabetical order, in which neighbours are often related functions."""
    for path in sorted(usr_share.glob("man/man*/*.gz")):
        if path.is_symlink():
            continue
        page = gzip.decompress(path.read_bytes()).decode()
        _, _, summary = _first_paragraph(page, "NAME").partition(" - ")
        description = _first_paragraph(page, "DESCRIPTION")
        if summary and description:
            yield Pair(path.parent.name, summary, description)


def _first_paragraph(page: str, heading: str) -> str:
    _, _, section = page.partition(f"\n.SH {heading}\n")
    paragraphs = groff.paragraphs(section)
    return " ".join(paragraphs[0].split()) if paragraphs else ""


def read_computing_terms(usr_share: Path) -> Iterator[Pair]:
    """Yield the dictionary's entries that begin with a subject, such as `<networking>`, which is their topic."""
    dictionary = gzip.decompress((usr_share / "dictd/foldoc.dict.dz").read_bytes()).decode()
    # An entry has its term, any other spellings, an empty line, and indented paragraphs with {cross-references}.
    entries = re.findall(r"\n\n(\S.*)\n(?:\S.*\n)*\n   <([a-z ]+)[^>\n]*>(.*(?:\n.+)*)", dictionary)
    for term, subject, paragraph in entries:
        words = re.sub("[{}]", "", paragraph).split()
        if len(words) >= _MIN_DEFINITION_WORDS:
            yield Pair(subject, term, " ".join(words))


def read_word_senses(usr_share: Path) -> Iterator[Pair]:
    """Yield the senses that have an example with their first word, which is their topic."""
    for path in sorted(usr_share.glob("wordnet/data.*")):
        # A line has four fields, the words and pointers, and then: | definition; "example"; "example"
        senses = re.findall(r'(?m)^\d+ \S+ \S+ \S+ ([a-z]+) .*\| ([^"\n]+); "([^"\n]+)"', path.read_text())
        for word, definition, example in senses:
            if word in example.lower():
                yield Pair(word, f"{word}: {example}", definition)


_READERS = {"manuals": read_manuals, "computing": read_computing_terms, "senses": read_word_senses}
_LICENCES = {"manuals": "LicenseRef-man-pages", "computing": "GFDL-1.1-or-later", "senses": "LicenseRef-WordNet-3.0"}


def make_groups(pairs: Iterable[Pair]) -> list[list[Pair]]:
    """Group consecutive pairs of each topic, leaving out those that repeat an earlier query or passage."""
    seen: set[str] = set()
    by_topic: dict[str, list[Pair]] = defaultdict(list)
    for pair in pairs:
        texts = {pair.query.lower(), pair.passage.lower()}  # the model ignores case
        if seen.isdisjoint(texts):
            seen |= texts
            by_topic[pair.topic].append(pair)

    groups = []
    for related in by_topic.values():
        for end in range(CANDIDATES, len(related) + 1, CANDIDATES):
            groups.append(related[end - CANDIDATES : end])
    return groups


def make_splits(pairs: Iterable[Pair]) -> dict[str, list[dict]]:
    """Return the rows of each split, in which the queries of a group follow each other."""
    groups = make_groups(pairs)
    random.Random(0).shuffle(groups)
    rows = []
    for group in groups:
        for pair in group:
            negatives = [other.passage for other in group if other != pair]
            rows.append({"query": pair.query, "positive": pair.passage, "negatives": negatives})

    needed = sum(SPLIT_QUERIES.values())
    if len(rows) < needed:
        raise SystemExit(f"this version of a collection has only {len(rows)} of {needed} queries: lower SPLIT_QUERIES")
    splits = {}
    for split, count in SPLIT_QUERIES.items():
        splits[split] = rows[:count]
        rows = rows[count:]
    return splits


def write_sites(folder: Path) -> None:
    """Write a data folder for each site. The test queries go to `folder/test`, which no peer is given."""
    with tempfile.TemporaryDirectory() as scratch:
        packages = debian.unpack(_PACKAGES, Path(scratch), print_progress)
        for site, read_pairs in _READERS.items():
            splits = make_splits(read_pairs(Path(scratch, "unpacked/usr/share")))
            _write_rows(folder / "test" / f"{site}.jsonl", splits["test"])
            _write_rows(folder / site / "train.jsonl", splits["train"])
            _write_rows(folder / site / "validation.jsonl", splits["validation"])
            (folder / site / "policy.toml").write_text(_POLICY.format(site=site, licence=_LICENCES[site]))
    (folder / PACKAGES_FILE).write_text(json.dumps([path.name for path in packages]))


def _write_rows(path: Path, rows: list[dict]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Write three sites' retrieval tasks.")
    parser.add_argument("folder", type=Path)
    write_sites(parser.parse_args().folder)
