"""Matches a policy's file patterns against the names of the files in a data folder.

    speeches/2024.txt   this file, or everything below a folder of this name
    *  ?                any part of one name, or one character of it
    **  **/             any depth

Every other character matches only itself, including brackets and braces. Wildcards do not match names that start with
a dot. The Unicode forms of a name are equivalent (macOS writes "é" as two characters), and so are the letter cases of
its extension (*ending*). If two files differ only in these ways, a pattern without wildcards means the one with exactly
that name.

A pattern in `exclude` matches more, because a file that it misses is trained on. As in `.gitignore`, it covers all that
is below a folder that it matches, and its wildcards match a leading dot. It also ignores letter case and redundant
slashes, and may have backslashes for slashes.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import chain
from typing import NamedTuple

_ENDING = re.compile(r"(?:\.[A-Za-z]{1,8}|\.[Bb][Zz]2){1,2}\Z")
"""Matches one or two extensions at the end of a name, such as ".JSONL.gz"."""
_MAX_ENDING_LENGTH = 18
MAX_HINTS = 5
"""The number of unused patterns that get a hint of their own."""
_NOT_HIDDEN = r"(?!\.)"


class DatasetPattern(NamedTuple):
    """A pattern as the policy spells it, with the index of the data set that lists it."""

    dataset: int
    text: str


class _Wildcard(NamedTuple):
    """A pattern with wildcards, compiled for names as they are spelt and for normalised ones."""

    pattern: DatasetPattern
    exact_regex: re.Pattern[str]
    normalised_regex: re.Pattern[str]


class Patterns:
    """The patterns of several data sets, which are identified by their indices."""

    def __init__(self, patterns_by_dataset: Sequence[Sequence[str]]) -> None:
        # Patterns without wildcards are looked up in dictionaries, because a policy may list very many files by name.
        self._by_exact_path: dict[str, list[DatasetPattern]] = defaultdict(list)
        self._by_normalised_path: dict[str, list[DatasetPattern]] = defaultdict(list)
        self._wildcards: list[_Wildcard] = []

        for dataset, texts in enumerate(patterns_by_dataset):
            for text in texts:
                pattern = DatasetPattern(dataset, text)
                path = _strip(text)
                if _has_wildcard(path):
                    self._wildcards.append(_Wildcard(pattern, _compile(path), _compile(normalise_name(path))))
                else:
                    self._by_exact_path[path].append(pattern)
                    self._by_normalised_path[normalise_name(path)].append(pattern)

    def assign(self, names: Iterable[str]) -> PatternMatches:
        """Find the patterns that match each name. Patterns without wildcards add nothing to the time per name."""
        names = list(names)
        spelling_counts = Counter(normalise_name(path) for path in _with_folders(names))
        matching = {name: frozenset(self._match(name, spelling_counts)) for name in names}

        used: set[DatasetPattern] = set().union(*matching.values())
        all_patterns = list(chain.from_iterable(self._by_exact_path.values()))
        all_patterns += [wildcard.pattern for wildcard in self._wildcards]
        return PatternMatches(matching, tuple(pattern for pattern in all_patterns if pattern not in used))

    def _match(self, name: str, spelling_counts: Counter[str]) -> Iterator[DatasetPattern]:
        """Yield the patterns that match a name. `spelling_counts` has the number of paths with each normalised form."""
        for path in _path_and_parents(name):
            # A pattern that names a folder does not cover what is hidden below it.
            if path != name and "/." in name[len(path) :]:
                continue
            yield from self._by_exact_path.get(path, ())

            if self._by_normalised_path:
                normalised = normalise_name(path)
                # Another spelling matches only if that is unambiguous.
                if spelling_counts[normalised] == 1:
                    yield from self._by_normalised_path.get(normalised, ())

        if self._wildcards:
            normalised = normalise_name(name)
            for wildcard in self._wildcards:
                if wildcard.exact_regex.fullmatch(name) or wildcard.normalised_regex.fullmatch(normalised):
                    yield wildcard.pattern


class PatternMatches:
    """The patterns that match each name, and the patterns that match nothing."""

    def __init__(self, matching: Mapping[str, frozenset[DatasetPattern]], unused: Sequence[DatasetPattern]) -> None:
        self.matching = matching
        self.unused = unused

    def hints(self) -> list[str]:
        """Return a sentence for each of the first few unused patterns, with the closest name if there is one."""
        if not self.unused:
            return []

        known_paths = _with_folders(self.matching)
        hints = [
            f"{pattern.text!r} matches no data file{_suggest_fix(pattern.text, known_paths)}"
            for pattern in self.unused[:MAX_HINTS]
        ]
        remaining = len(self.unused) - len(hints)
        if remaining:
            hints.append(f"{remaining} more patterns match no data file")
        return hints


class ExclusionMatcher:
    """Finds the files that a pattern in `exclude` matches, among the files with the given names."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names_by_path: dict[str, list[str]] = {}
        """For each file and folder, the files at or below it."""
        for name in names:
            for path in _path_and_parents(name):
                self._names_by_path.setdefault(path, []).append(name)

        self._paths_by_folded: dict[str, list[str]] = {}
        for path in self._names_by_path:
            self._paths_by_folded.setdefault(_fold(path), []).append(path)

    def match(self, pattern: str) -> set[str]:
        """Return the names of the files that a pattern matches, or that are below a folder that it matches."""
        return {name for path in self._matching_paths(_strip(pattern)) for name in self._names_by_path[path]}

    def suggest_fix(self, pattern: str) -> str:
        """Return a remark in brackets on why a pattern may match nothing, or an empty string."""
        at_any_depth = f"**/{_strip(pattern)}"
        if _fold(pattern) and self.match(at_any_depth):
            return f" (did you mean {at_any_depth!r}?)"
        return _suggest_fix(pattern, set(self._names_by_path))

    def _matching_paths(self, pattern: str) -> Iterator[str]:
        if _has_wildcard(pattern):
            exact_regex = _compile_with_hidden(pattern)
            folded_regex = _compile_with_hidden(_fold(pattern))
            for folded, paths in self._paths_by_folded.items():
                yield from paths if folded_regex.fullmatch(folded) else filter(exact_regex.fullmatch, paths)
        elif pattern in self._names_by_path:
            yield pattern
        else:
            yield from self._paths_by_folded.get(_fold(pattern), ())


def _fold(path: str) -> str:
    """Return the form that an exclusion shares with the paths that it means: in lower case, with single slashes."""
    parts = unicodedata.normalize("NFC", path).lower().replace("\\", "/").split("/")
    return "/".join(part for part in parts if part not in ("", "."))


def normalise_name(name: str) -> str:
    """Return the form that all equivalent spellings of a name share: Unicode NFC, with the ending in lower case."""
    composed = name if name.isascii() else unicodedata.normalize("NFC", name)
    ending = _ENDING.search(composed, max(0, len(composed) - _MAX_ENDING_LENGTH))
    if ending is None:
        return composed
    return composed[: ending.start()] + ending[0].lower()


def _suggest_fix(pattern: str, known_paths: set[str]) -> str:
    """Return a remark in brackets on why a pattern may match nothing, or an empty string."""
    if "[" in pattern or "{" in pattern:
        return " (brackets and braces stand for themselves; wildcards are *, ? and **)"

    # Look for a typing error in the part of the path before the first wildcard.
    path = _strip(pattern)
    prefix = path
    while _has_wildcard(prefix):
        prefix = prefix.rpartition("/")[0]
    if not prefix or prefix in known_paths:
        return ""

    closest = get_close_matches(prefix, known_paths, n=1, cutoff=0.75)
    if not closest:
        return ""
    suggestion = closest[0] + path[len(prefix) :]
    return f" (did you mean {suggestion!r}?)"


def _strip(pattern: str) -> str:
    return pattern.removeprefix("./").removesuffix("/")


def _has_wildcard(pattern: str) -> bool:
    return "*" in pattern or "?" in pattern


def _with_folders(names: Iterable[str]) -> set[str]:
    """Return the names together with all the folders that contain them."""
    return {path for name in names for path in _path_and_parents(name)}


def _path_and_parents(name: str) -> Iterator[str]:
    while name:
        yield name
        name = name.rpartition("/")[0]


def _compile(pattern: str) -> re.Pattern[str]:
    """Translate a pattern with wildcards into a regular expression."""
    regex = ""
    for token in re.findall(r"\*\*/|\*\*|\*|\?|[^*?]+", pattern):
        # A wildcard at the start of a name must not match a dot. The regex ends in "/)*" after a "**/".
        starts_name = not regex or regex.endswith(("/", "/)*"))
        not_hidden = _NOT_HIDDEN if starts_name else ""
        match token:
            case "**/" if starts_name:  # any number of folders
                regex += f"(?:{_NOT_HIDDEN}[^/]+/)*"
            case "**/":  # nothing, or the rest of this name and any number of folders
                regex += f"(?:[^/]*/(?:{_NOT_HIDDEN}[^/]+/)*)?"
            case "**":  # the rest of this name, and any number of further names
                regex += not_hidden + f"[^/]*(?:/{_NOT_HIDDEN}[^/]*)*"
            case "*":
                regex += not_hidden + "[^/]*"
            case "?":
                regex += not_hidden + "[^/]"
            case _:
                regex += re.escape(token)
    return re.compile(regex)


def _compile_with_hidden(pattern: str) -> re.Pattern[str]:
    """Translate a pattern as `_compile` does, but let its wildcards match names that start with a dot."""
    return re.compile(_compile(pattern).pattern.replace(_NOT_HIDDEN, ""))
