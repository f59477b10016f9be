"""Exactly the files that a data policy allows for training reach the trainer, whatever they are called.

The policy groups a folder's files into data sets by patterns, and gives each a *label*, such as "open", and its *uses*.
Only the use "shared-base" allows training the common model. "sovereign-build" is for the owner's private model.
"""

import json
import os
import random
import unicodedata
from collections.abc import Callable
from pathlib import Path

import pytest

from peers.data.choice import select_data
from peers.data.gather import DataFile, gather
from swarm.errors import PolicyError, UnlabelledDataError, UsageError
from tests.unit.peers.data.data_folder import data_show_report, write_data_folder
from tests.unit.peers.data.policies import DataSet, write_open_policy, write_policy

ODD_NAMES = [
    "speeches[1].txt",
    "speeches1.txt",
    "{a,b}.txt",
    "a.txt",
    "--help.txt",
    "-rf",
    "..txt",
    "a..txt",
    "r\u00e9union.txt",
    "re\u0301union.txt",
    "\U0001f5f3\ufe0f.txt",
    "no\u00a0break.txt",
    "two\nlines.txt",
    "LETTERS.TXT",
    "letters.TXT",
    "letters.txt",
    "%s%n $(id) `id`.txt",
    "'quoted' \"twice\".txt",
    "*.txt",
    "?.txt",
    "\\.txt",
    "hf:datasets.txt",
    " .txt",
    "x" * 251 + ".txt",
    os.fsdecode(b"latin-\xe9.txt"),
]
NEVER_DATA = ("-rf", "..txt")
"""The first has no known ending, and the second is hidden."""


def write_texts(folder: Path, *names: str) -> None:
    write_data_folder(folder, dict.fromkeys(names, b"text\n"))


def write_open_and_private_policy(folder: Path, *, open_patterns: list[str], private_patterns: list[str]) -> None:
    """Write a policy whose data set "o" is for the shared model, while "p" is only for the owner's."""
    write_policy(
        folder,
        DataSet("o", "open", "shared-base", open_patterns),
        DataSet("p", "private", "sovereign-build", private_patterns),
    )


def read_training_text(folder: Path, scratch: Path) -> str:
    """Return all the text that a trainer gets from a data folder."""
    text = gather([DataFile.of(file) for file in select_data(folder, policy=None).trained], scratch)
    return text.read(0, len(text)).decode()


def can_be_spelt_in_a_policy(name: str) -> bool:
    """Return whether a file name is free of wildcards, backslashes and bytes that are not text."""
    return not any(character in "*?\\" or unicodedata.category(character) == "Cs" for character in name)


@pytest.mark.parametrize("seed", range(40))
def test_exactly_the_labelled_bytes_arrive(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    folder = tmp_path / rng.choice(["data", "Projekt [2024]", "--data", "d\u00e9j\u00e0 *"])
    open_lines: list[str] = []
    for subfolder in ("open", "private"):
        (folder / subfolder).mkdir(parents=True)
        for name in rng.sample(ODD_NAMES, 12):
            unique_line = f"{subfolder} {rng.random()}\n"
            (folder / subfolder / name).write_text(unique_line)
            if subfolder == "open" and name not in NEVER_DATA:
                open_lines.append(unique_line)
    write_open_and_private_policy(folder, open_patterns=["open/*"], private_patterns=["private"])

    text = read_training_text(folder, scratch=tmp_path)

    assert sorted(text.splitlines(keepends=True)) == sorted(open_lines)


@pytest.mark.parametrize("seed", range(40))
def test_file_name_in_a_policy_matches_no_other_file(seed: int, tmp_path: Path) -> None:
    """For example, "speeches[1].txt" must not match "speeches1.txt" as a shell's pattern would."""
    drawn_names = random.Random(seed).sample(ODD_NAMES, 8)
    names = [name for name in drawn_names if name not in NEVER_DATA and can_be_spelt_in_a_policy(name)]
    texts = {name: name.encode().hex() + "\n" for name in names}
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    open_name = names[0]
    write_open_and_private_policy(tmp_path, open_patterns=[open_name], private_patterns=names[1:] or ["none"])

    choice = select_data(tmp_path, policy=None)

    assert [file.path.name for file in choice.trained] == [open_name]
    assert read_training_text(tmp_path, scratch=tmp_path) == texts[open_name]


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_linked_file_cannot_have_two_labels(tmp_path: Path, link: Callable[[Path, Path], None]) -> None:
    write_texts(tmp_path, "private/a.txt")
    (tmp_path / "open").mkdir()
    link(tmp_path / "private" / "a.txt", tmp_path / "open" / "b.txt")
    write_open_and_private_policy(tmp_path, open_patterns=["open"], private_patterns=["private"])

    with pytest.raises(UnlabelledDataError, match=r"two labels, o and p"):
        select_data(tmp_path, policy=None)


def test_left_out_files_are_counted_and_reported_with_the_cause(tmp_path: Path) -> None:
    write_texts(tmp_path, "a.txt", "._a.txt", "b.png", "c.png", "README.md", "index.csv", "own/d.txt")
    write_policy(
        tmp_path,
        DataSet("texts", "open", "shared-base", ["*.txt", "README*", "protocolls"]),
        DataSet("mine", "private", "sovereign-build", ["own"]),
    )

    choice = select_data(tmp_path, policy=None)

    assert {file.path.relative_to(tmp_path).as_posix(): file.why for file in choice.left_out} == {
        "._a.txt": "hidden",
        "README.md": 'no pattern names its ending, such as "*.md"',
        "b.png": "no known data format",
        "c.png": "no known data format",
        "index.csv": "no data set of the policy covers it",
        "own/d.txt": "its data set mine is for sovereign-build",
    }
    assert choice.sentence.startswith(
        "trains on 1 file (a.txt), 5 bytes; leaves out 2 files (b.png, c.png): no known data format;"
    )
    assert choice.sentence.endswith("'protocolls' matches no data file")


def test_terminal_escapes_in_file_names_are_not_printed(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.txt": b"text\n", "\x1b[31m.txt": b""}, patterns=["*.txt"])

    assert "(?[31m.txt, a.txt)" in select_data(tmp_path, policy=None).sentence


def test_hidden_files_are_refused_when_a_users_script_sees_the_folder(tmp_path: Path) -> None:
    write_texts(tmp_path, "a.txt", "._a.txt", ".drafts/b.txt")
    write_policy(tmp_path, DataSet("texts", "open", "shared-base", ["*.txt"]))

    assert len(select_data(tmp_path, policy=None).trained) == 1
    with pytest.raises(UnlabelledDataError, match=r"\.drafts/b\.txt is hidden"):
        select_data(tmp_path, policy=None, script_sees_folder=True)


def test_a_folder_without_anything_to_train_on_is_refused(tmp_path: Path) -> None:
    write_texts(tmp_path, "a.txt")
    write_policy(tmp_path, DataSet("texts", "open", "evaluation", ["*.txt"]))

    with pytest.raises(PolicyError, match="not for shared-base"):
        select_data(tmp_path, policy=None)


def test_a_missing_folder_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        select_data(tmp_path / "nowhere", policy=None)


@pytest.mark.parametrize("name", ["b.txt", "B.TXT"])
def test_text_without_a_label_is_refused_in_any_letter_case(tmp_path: Path, name: str) -> None:
    write_texts(tmp_path, "a.md", name)
    write_policy(tmp_path, DataSet("texts", "open", "shared-base", ["a.md"]))

    with pytest.raises(UnlabelledDataError, match=f"{name} has no label"):
        select_data(tmp_path, policy=None)


def write_excluding_policy(folder: Path, *exclusions: str) -> None:
    files = 'files = ["**/*.txt", "**/*.md", "**/*.mbox", ".notes/**"]'
    write_open_policy(folder, texts=f"{files}\nexclude = {json.dumps(exclusions)}")


def trained_names(folder: Path) -> list[str]:
    return [file.path.relative_to(folder).as_posix() for file in select_data(folder, policy=None).trained]


def exclusion_warnings(folder: Path) -> list[str]:
    return [hint for hint in select_data(folder, policy=None).hints if "`exclude`" in hint]


@pytest.mark.parametrize(
    ("exclusion", "name"),
    [
        ("**/drafts", "2024/drafts/old/b.md"),
        ("**/drafts/", "drafts/b.md"),
        ("draft*", "drafts/b.md"),
        ("drafts/*", "drafts/old/b.md"),
        ("Drafts", "drafts/b.md"),
        ("**/secret*", "2024/SECRET.md"),
        ("2024\\drafts\\", "2024/drafts/b.md"),
        (".\\drafts\\*.md", "drafts/b.md"),
        ("/drafts", "drafts/b.md"),
        ("./2024//drafts/", "2024/drafts/b.md"),
        ("**/drafts", ".notes/drafts/b.txt"),
        ("drafts", "drafts/b.txt"),
    ],
)
def test_an_exclusion_takes_out_what_its_author_means(tmp_path: Path, exclusion: str, name: str) -> None:
    write_texts(tmp_path, "a.txt", name)
    write_excluding_policy(tmp_path, exclusion)

    assert trained_names(tmp_path) == ["a.txt"]
    assert not exclusion_warnings(tmp_path)


def test_an_exclusion_that_spells_a_name_exactly_spares_similar_names(tmp_path: Path) -> None:
    write_texts(tmp_path, "Drafts/a.md", "drafts/a.md", "old/drafts/a.md")
    write_excluding_policy(tmp_path, "drafts")

    assert trained_names(tmp_path) == ["Drafts/a.md", "old/drafts/a.md"]


@pytest.mark.parametrize(
    ("exclusion", "advice"),
    [
        ("2024/darfts", " (did you mean '2024/drafts'?)"),
        ("drafts", " (did you mean '**/drafts'?)"),
        ("*.md", " (did you mean '**/*.md'?)"),
        ("inbx.mbox#2", " (did you mean 'inbox.mbox'?)"),
        ("2024#2", " (did you mean '2024'?)"),
        ("../elsewhere", ""),
        ("", ""),
    ],
)
def test_an_exclusion_that_matches_nothing_gets_a_warning(tmp_path: Path, exclusion: str, advice: str) -> None:
    write_texts(tmp_path, "2024/drafts/b.md", "inbox.mbox")
    write_excluding_policy(tmp_path, exclusion, "inbox.mbox#1")

    warning = f"warning: {exclusion!r} in the `exclude` of texts matches no data file{advice}"
    assert exclusion_warnings(tmp_path) == [warning]


def test_a_mistyped_exclusion_is_reported_by_a_starting_peer_and_by_data_show(tmp_path: Path) -> None:
    write_texts(tmp_path, "drafts/b.md")
    write_open_policy(tmp_path, texts='files = ["**/*.md"]\nexclude = ["darfts"]')

    selection = select_data(tmp_path, policy=None)

    assert selection.has_remarks
    assert "'darfts' in the `exclude`" in selection.sentence
    assert "'darfts' in the `exclude`" in data_show_report(tmp_path)["hints"][0]


def test_an_exclusion_in_the_wrong_data_set_gets_a_warning(tmp_path: Path) -> None:
    write_texts(tmp_path, "a.txt", "held/a.txt", "letters/a.txt", "letters/secret.txt")
    write_open_policy(
        tmp_path,
        scored='files = ["held"]',
        letters='files = ["letters"]\nexclude = ["held"]',
        others='files = ["**/*.txt"]\nexclude = ["held", "letters", "letters/secret.txt"]',
    )

    assert exclusion_warnings(tmp_path) == [
        "warning: 'letters/secret.txt' in the `exclude` of others has no effect, "
        "because letters/secret.txt belongs to letters"
    ]


def test_excluded_text_needs_no_label(tmp_path: Path) -> None:
    write_texts(tmp_path, "letters/a.txt", "notes.txt")
    write_open_policy(tmp_path, letters='files = ["letters"]\nexclude = ["notes.txt"]')

    assert trained_names(tmp_path) == ["letters/a.txt"]
    assert not exclusion_warnings(tmp_path)


def test_excluded_text_is_refused_when_a_users_script_sees_the_folder(tmp_path: Path) -> None:
    write_texts(tmp_path, "a.txt", "drafts/b.txt")
    write_excluding_policy(tmp_path, "**/drafts")

    with pytest.raises(UnlabelledDataError, match=r"b\.txt is excluded, but your script sees it"):
        select_data(tmp_path, policy=None, script_sees_folder=True)
