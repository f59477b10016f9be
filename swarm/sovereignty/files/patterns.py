"""Matches the patterns of a policy with the names of files below the data folder. Reads nothing.

    speeches/2024.txt   this file; a folder's name stands for all below it
    *  ?                any part of one name, one character of it
    **  **/             any depth

Every other character stands for itself, brackets and braces too. A wildcard matches no name that begins with a dot.
Unicode forms of a name count as one (macOS writes "é" as two characters), and so do the letter cases of its ending. If
two files differ only in these, a pattern without wildcards means the file with exactly that name.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import chain

Owned = tuple[int, str]
"""The number of a pattern's owner, and the pattern."""
_ENDING = re.compile(r"(?:\.[A-Za-z]{1,8}|\.[Bb][Zz]2){1,2}\Z")
_LONGEST_ENDING = 18
_NAMED = 5
"""Patterns without a match that are named one by one."""


class Patterns:
    """The patterns of several owners, told apart by their numbers."""

    def __init__(self, patterns_of: Sequence[Sequence[str]]) -> None:
        self._exact: dict[str, list[Owned]] = defaultdict(list)
        self._alike: dict[str, list[Owned]] = defaultdict(list)
        self._wild: list[tuple[int, str, re.Pattern[str], re.Pattern[str]]] = []
        for owner, patterns in enumerate(patterns_of):
            for pattern in patterns:
                plain = pattern.removeprefix("./").removesuffix("/")
                if "*" in plain or "?" in plain:
                    self._wild.append((owner, pattern, _expression(plain), _expression(normalise_name(plain))))
                else:
                    self._exact[plain].append((owner, pattern))
                    self._alike[normalise_name(plain)].append((owner, pattern))

    def assign(self, names: Iterable[str]) -> "PatternMatches":
        """Finds the owners of each name, in time that grows with the names and not with names times patterns."""
        names = list(names)
        written = Counter(normalise_name(path) for path in _with_folders(names))
        matching = {name: frozenset(self._matching(name, written)) for name in names}
        used: set[Owned] = set().union(*matching.values())
        every = (*chain.from_iterable(self._exact.values()), *(each[:2] for each in self._wild))
        return PatternMatches(matching, tuple(one for one in every if one not in used))

    def _matching(self, name: str, written: Counter[str]) -> Iterator[Owned]:
        for path in _itself_and_above(name):
            if path != name and "/." in name[len(path) :]:  # hidden below that folder
                continue
            yield from self._exact.get(path, ())
            if self._alike and written[other := normalise_name(path)] == 1:
                yield from self._alike.get(other, ())
        if self._wild:
            other = normalise_name(name)
            for owner, pattern, exact, loose in self._wild:
                if exact.fullmatch(name) or loose.fullmatch(other):
                    yield owner, pattern


class PatternMatches:
    """Which patterns match each name, and which match none."""

    def __init__(self, matching: Mapping[str, frozenset[Owned]], unused: Sequence[Owned]) -> None:
        self.matching = matching
        self.unused = unused

    def hints(self) -> list[str]:
        """A sentence for each pattern that matches nothing, with the nearest name where there is one."""
        if not self.unused:
            return []
        known = _with_folders(self.matching)
        said = [f"{pattern!r} matches no data file{_why(pattern, known)}" for _, pattern in self.unused[:_NAMED]]
        more = len(self.unused) - len(said)
        return [*said, f"{more} more patterns match no data file"] if more else said


def normalise_name(name: str) -> str:
    """The same text for all forms of a name that count as one."""
    composed = name if name.isascii() else unicodedata.normalize("NFC", name)
    ending = _ENDING.search(composed, max(0, len(composed) - _LONGEST_ENDING))
    return composed if ending is None else composed[: ending.start()] + ending[0].lower()


def _why(pattern: str, known: set[str]) -> str:
    if any(character in pattern for character in "[{"):
        return " (brackets and braces stand for themselves; wildcards are *, ? and **)"
    plain = pattern.removeprefix("./").removesuffix("/")
    named = plain
    while "*" in named or "?" in named:
        named = named.rpartition("/")[0]
    if not named or named in known:
        return ""
    nearest = get_close_matches(named, known, 1, 0.75)
    return f" (did you mean {nearest[0] + plain[len(named) :]!r}?)" if nearest else ""


def _with_folders(names: Iterable[str]) -> set[str]:
    return {path for name in names for path in _itself_and_above(name)}


def _itself_and_above(name: str) -> Iterator[str]:
    while name:
        yield name
        name = name.rpartition("/")[0]


def _expression(pattern: str) -> re.Pattern[str]:
    """A pattern with wildcards as a regular expression."""
    made = ""
    for token in re.findall(r"\*\*/|\*\*|\*|\?|[^*?]+", pattern):
        begins_a_name = not made or made.endswith(("/", "/)*"))
        visible = r"(?!\.)" if begins_a_name else ""
        match token:
            case "**/" if begins_a_name:
                made += r"(?:(?!\.)[^/]+/)*"
            case "**/":
                made += r"(?:[^/]*/(?:(?!\.)[^/]+/)*)?"
            case "**":
                made += visible + r"[^/]*(?:/(?!\.)[^/]*)*"
            case "*":
                made += visible + "[^/]*"
            case "?":
                made += visible + "[^/]"
            case _:
                made += re.escape(token)
    return re.compile(made)
