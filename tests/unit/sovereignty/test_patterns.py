"""The patterns with which a data policy names its files match them as people and systems write them, and no others."""

import pytest

from swarm.sovereignty.files.patterns import Patterns

COMPOSED = "r\u00e9union"
DECOMPOSED = "re\u0301union"
"""The same word, with its accent as a character of its own, as macOS may store it."""


def match_names(patterns: list[str], names: list[str]):
    """Match file names against a policy that has a single data set, with these patterns."""
    return Patterns([patterns]).assign(names)


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        ("a.txt", "a.txt", True),
        ("./a.txt", "a.txt", True),
        ("de", "de/deep/a.txt", True),
        ("de/", "de/a.txt", True),
        ("de", "den/a.txt", False),
        ("de/*.txt", "de/a.txt", True),
        ("de/*.txt", "de/deep/a.txt", False),
        ("*", "de/a.txt", False),
        ("**", "de/deep/a.txt", True),
        ("**/*.txt", "a.txt", True),
        ("de/**/*.txt", "de/a.txt", True),
        ("de/**/*.txt", "de/very/deep/a.txt", True),
        ("d**/a.txt", "de/deep/a.txt", True),
        ("?.txt", "a.txt", True),
        ("?.txt", "ab.txt", False),
        ("*.txt", "two\nlines.txt", True),
        ("*.txt", ".hidden.txt", False),
        ("**", ".hidden/a.txt", False),
        ("de", "de/.hidden/a.txt", False),
        (".hidden/*", ".hidden/a.txt", True),
        ("a[1].txt", "a[1].txt", True),
        ("a[1].txt", "a1.txt", False),
        ("a[0-9]*.txt", "a1.txt", False),
        ("{a,b}.txt", "a.txt", False),
        ("*.txt", "LETTERS.TXT", True),
        ("*.jsonl.gz", "A.JSONL.GZ", True),
        ("letters.txt", "LETTERS.txt", False),
        (f"{COMPOSED}/*.txt", f"{DECOMPOSED}/a.txt", True),
        (DECOMPOSED, f"{COMPOSED}/a.txt", True),
    ],
)
def test_pattern_matches_the_expected_names(pattern: str, name: str, matches: bool) -> None:
    assert bool(match_names([pattern], [name]).matching[name]) is matches


@pytest.mark.parametrize(
    ("named", "other"),
    [
        (f"{COMPOSED}.txt", f"{DECOMPOSED}.txt"),
        (f"{DECOMPOSED}/a.txt", f"{COMPOSED}/a.txt"),
        ("a.txt", "a.TXT"),
    ],
)
def test_exact_spelling_wins_between_two_similar_file_names(named: str, other: str) -> None:
    for pattern in (named, named.partition("/")[0]):  # the file itself, and its folder if it has one
        matching = match_names([pattern], [named, other]).matching

        assert matching[named]
        assert not matching[other]


def test_patterns_without_a_match_are_named_with_the_nearest_name() -> None:
    names = ["protocols/a.txt", "a1.txt", "speeches.txt"]
    patterns = ["protocolls/*.txt", "speechs.txt", "a[0-9].txt", "*.jsonl", "protocols"]

    hints = match_names(patterns, names).hints()

    assert sorted(hints) == [
        "'*.jsonl' matches no data file",
        "'a[0-9].txt' matches no data file (brackets and braces stand for themselves; wildcards are *, ? and **)",
        "'protocolls/*.txt' matches no data file (did you mean 'protocols/*.txt'?)",
        "'speechs.txt' matches no data file (did you mean 'speeches.txt'?)",
    ]


def test_a_thousand_patterns_without_a_match_give_only_a_few_hints() -> None:
    patterns = [f"{number}.txt" for number in range(1000)]

    hints = match_names(patterns, ["protocols/a.txt", "a1.txt", "speeches.txt"]).hints()

    assert len(hints) == 6


def test_ten_thousand_names_are_looked_up_and_not_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test counts look-ups instead of measuring time: one for the name and one for each folder above it."""
    looked_up: list[str] = []

    class RecordingDict(dict):
        def get(self, key, default=None):
            looked_up.append(key)
            return super().get(key, default)

    names = [f"letters/{number}.txt" for number in range(10_000)]
    patterns = Patterns([names])
    monkeypatch.setattr(patterns, "_by_exact_path", RecordingDict(patterns._by_exact_path))

    assert all(patterns.assign(names).matching.values())
    assert len(looked_up) == 2 * len(names)
