"""The members' conversations, made by rule from Debian's translated manual pages. Its argument is a folder.

A question names an option, a variable or a file of a page, and its answer is the paragraph that explains it. The pages
are the work of the manpages-l10n project and of their first authors, under the GPL 3 or later and other free licences.
"""

import gzip
import json
import random
import re
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from peers.demo.text.debian import unpack

_ONE_PAGE_IN = 8
"""One in this many pages is held out."""
_FOR_TRAINING = 'uses = ["shared-base", "sovereign-build"]\nscores = true'
_FOR_EVALUATION = 'uses = ["evaluation"]'
_ANSWER_CHARACTERS = range(25, 181)
_TERM_CHARACTERS = range(2, 41)
_ENTRY = re.compile(r"^\.TP.*\n([^.\n].*)\n((?:[^.\n].*\n)+)(?=\.(?:TP|PP|IP|SH|SS|RE)\b)", re.MULTILINE)
_FONTS_AND_HINTS = re.compile(r"\\f(\[\w*\]|\(\w\w|\w)|\\[,/&%:|^]")
_SIGNS = {r"\-": "-", "\\ ": " ", r"\~": " ", r"\(aq": "'", r"\(dq": '"', r"\(em": "-", r"\(en": "-", "\xa0": " "}


@dataclass(frozen=True)
class Pair:
    """A question about a term of a manual page, and its answer."""

    page: str
    term: str
    question: str
    answer: str


def _messages(pair: Pair) -> object:
    return {"messages": [{"role": "user", "content": pair.question}, {"role": "assistant", "content": pair.answer}]}


def _sharegpt(pair: Pair) -> object:
    return {"conversations": [{"from": "human", "value": pair.question}, {"from": "gpt", "value": pair.answer}]}


def _alpaca(pair: Pair) -> object:
    return {"instruction": pair.question, "input": "", "output": pair.answer}


@dataclass(frozen=True)
class Member:
    """A member, with the template of its questions and the function that formats its rows."""

    name: str
    country: str
    language: str
    question: str
    row: Callable[[Pair], object]


MEMBERS = (
    Member("berlin", "DE", "de", "Was bedeutet {term} bei {page}?", _messages),
    Member("paris", "FR", "fr", "Que signifie {term} pour {page} ?", _sharegpt),
    Member("madrid", "ES", "es", "¿Qué significa {term} en {page}?", _alpaca),
)
LATECOMER = Member("rome", "IT", "it", "Che cosa significa {term} in {page}?", _messages)
"""Its folder has no policy, so that `tapestry join` asks for the labels."""


@dataclass(frozen=True)
class Texts:
    """One member's pairs, shuffled."""

    train: list[Pair]
    held_out: list[Pair]


def write_conversations(folder: Path) -> dict[str, Texts]:
    """Writes `folder/MEMBER` and `folder/held-out/MEMBER`, each with a policy. Returns the pairs by member."""
    texts = fetch_conversations()
    for member in MEMBERS:
        for place, pairs, terms in (
            (folder / member.name, texts[member.name].train, _FOR_TRAINING),
            (folder / "held-out" / member.name, texts[member.name].held_out, _FOR_EVALUATION),
        ):
            write_rows(place, member, pairs)
            (place / "policy.toml").write_text(_policy(member, terms))
    write_rows(folder / LATECOMER.name, LATECOMER, fetch_conversations((LATECOMER,))[LATECOMER.name].train)
    return texts


def write_rows(folder: Path, member: Member, pairs: list[Pair]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    rows = (json.dumps(member.row(pair), ensure_ascii=False) + "\n" for pair in pairs)
    (folder / "conversations.jsonl").write_text("".join(rows), "utf-8")


def fetch_conversations(members: tuple[Member, ...] = MEMBERS) -> dict[str, Texts]:
    """Downloads the pages and splits them by name, so that a page is held out in every language or in none."""
    with tempfile.TemporaryDirectory() as folder:
        unpack(tuple(f"manpages-{member.language}" for member in members), Path(folder), lambda _: None)
        pairs = {member.name: list(_pairs(Path(folder, "unpacked/usr/share/man"), member)) for member in members}
    everything = [pair for member_pairs in pairs.values() for pair in member_pairs]
    # Pages copy from each other, as `dir` does from `ls`. An entry that is a copy in one language is out in all.
    trained = {_gist(pair) for pair in everything if not _is_held_out(pair)}
    copies = {(pair.page, pair.term) for pair in everything if _gist(pair) in trained}
    return {
        name: Texts(
            _distinct([pair for pair in member_pairs if not _is_held_out(pair)]),
            _distinct([pair for pair in member_pairs if _is_held_out(pair) and (pair.page, pair.term) not in copies]),
        )
        for name, member_pairs in pairs.items()
    }


def _is_held_out(pair: Pair) -> bool:
    return zlib.crc32(pair.page.encode()) % _ONE_PAGE_IN == 0


def _gist(pair: Pair) -> str:
    """Return the normalised beginning of an answer, by which copies are recognised."""
    return re.sub(r"\W", "", pair.answer.lower())[:40]


def _distinct(pairs: list[Pair]) -> list[Pair]:
    """Return the pairs without copies, shuffled."""
    distinct = list({_gist(pair): pair for pair in pairs}.values())
    random.Random(0).shuffle(distinct)
    return distinct


def _pairs(manuals: Path, member: Member) -> Iterator[Pair]:
    """Yield a pair for each entry of suitable length in the member's manual pages."""
    for path in sorted((manuals / member.language).glob("man*/*.gz")):
        if path.is_symlink():
            continue
        page = path.name.rsplit(".", 2)[0]
        for entry in _ENTRY.finditer(gzip.decompress(path.read_bytes()).decode()):
            term = _strip_roff(entry[1])
            answer = _shorten(_strip_roff(entry[2]))
            if len(term) in _TERM_CHARACTERS and len(answer) in _ANSWER_CHARACTERS and "\\" not in term + answer:
                yield Pair(page, term, member.question.format(term=term, page=page), answer)


def _strip_roff(roff: str) -> str:
    """Return the text without roff markup. Rare escapes stay, and their backslash keeps the entry out."""
    text = _FONTS_AND_HINTS.sub("", roff)
    for escape, sign in _SIGNS.items():
        text = text.replace(escape, sign)
    return " ".join(text.split())


def _shorten(paragraph: str) -> str:
    """Return as many whole sentences of the paragraph as fit an answer."""
    ends = [match.end() for match in re.finditer(r"\w{3}\W?\.(?= [A-ZÀ-Ý])|$", paragraph)]
    return paragraph[: max((end for end in ends if end < _ANSWER_CHARACTERS.stop), default=0)]


def _policy(member: Member, terms: str) -> str:
    """Return a member's policy. `sovereign` text stays in its country, and only sums of updates cross a border."""
    return (
        f'version = 2\n\n[[dataset]]\nname = "{member.name} conversations"\nfiles = ["*.jsonl"]\nlabel = "sovereign"\n'
        f'residency = "{member.country}"\nlicence = "GPL-3.0-or-later"\nlanguage = "{member.language}"\n'
        f"{terms}\n"
    )


if __name__ == "__main__":
    for name, member_texts in write_conversations(Path(sys.argv[1])).items():
        print(f"{name}: {len(member_texts.train):,} conversations to train on, {len(member_texts.held_out):,} held out")
