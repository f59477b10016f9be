"""From a data folder to the trainer: exactly the labelled bytes arrive, whatever the files are called."""

import os
import random
import unicodedata
from pathlib import Path

import pytest

from peers.data.choice import select_data
from peers.data.gather import DataFile, gather
from swarm.errors import PolicyError, UnlabelledDataError, UsageError
from tests.unit.peers.data.policies import write_policy

ODD = [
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


@pytest.mark.parametrize("seed", range(40))
def test_exactly_the_labelled_bytes_arrive(seed: int, tmp_path: Path) -> None:
    """Oddly named files, some of them links, are assigned at random to an open folder and a private one."""
    draw = random.Random(seed)
    folder = tmp_path / draw.choice(["data", "Projekt [2024]", "--data", "d\u00e9j\u00e0 *"])
    expected: list[str] = []
    for name in ("open", "private"):
        (folder / name).mkdir(parents=True)
        for file in draw.sample(ODD, 12):
            text = f"{name} {draw.random()}\n"
            (folder / name / file).write_text(text)
            if name == "open" and file not in ("-rf", "..txt"):
                expected.append(text)
    write_policy(folder, ("o", "open", "shared-base", ["open/*"]), ("p", "private", "sovereign-build", ["private"]))
    choice = select_data(folder, None)
    text = gather([DataFile.of(file) for file in choice.trained], tmp_path)
    assert sorted(text.read(0, len(text)).decode().splitlines(keepends=True)) == sorted(expected)


@pytest.mark.parametrize("seed", range(40))
def test_file_name_in_a_policy_matches_no_other_file(seed: int, tmp_path: Path) -> None:
    """One of a few odd file names is open and the others are private, so a name must never match as a pattern."""
    draw = random.Random(seed)
    files = [file for file in draw.sample(ODD, 8) if file not in ("-rf", "..txt") and not _needs_care(file)]
    for file in files:
        (tmp_path / file).write_text(file.encode(errors="replace").hex() + "\n")
    write_policy(
        tmp_path, ("o", "open", "shared-base", files[:1]), ("p", "private", "sovereign-build", files[1:] or ["none"])
    )
    choice = select_data(tmp_path, None)
    assert [file.path.name for file in choice.trained] == files[:1]
    text = gather([DataFile.of(file) for file in choice.trained], tmp_path)
    assert text.read(0, len(text)).decode() == files[0].encode(errors="replace").hex() + "\n"


def _needs_care(name: str) -> bool:
    """Names that a policy cannot spell: with wildcards, backslashes or bytes that are no text."""
    return any(char in "*?\\" or unicodedata.category(char) == "Cs" for char in name)


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_linked_file_cannot_have_two_labels(tmp_path: Path, link: object) -> None:
    for name in ("open", "private"):
        (tmp_path / name).mkdir()
    (tmp_path / "private" / "a.txt").write_text("secret")
    assert callable(link)
    link(tmp_path / "private" / "a.txt", tmp_path / "open" / "b.txt")
    write_policy(tmp_path, ("o", "open", "shared-base", ["open"]), ("p", "private", "sovereign-build", ["private"]))
    with pytest.raises(UnlabelledDataError, match=r"two labels, o and p"):
        select_data(tmp_path, None)


def test_left_out_files_are_counted_and_reported_with_the_cause(tmp_path: Path) -> None:
    for name in ("a.txt", "._a.txt", "b.png", "c.png", "README.md", "index.csv", "own/d.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("text\n")
    write_policy(
        tmp_path,
        ("texts", "open", "shared-base", ["*.txt", "README*", "protocolls"]),
        ("mine", "private", "sovereign-build", ["own"]),
    )
    choice = select_data(tmp_path, None)
    assert {each.path.relative_to(tmp_path).as_posix(): each.why for each in choice.left_out} == {
        "._a.txt": "hidden",
        "README.md": 'no pattern names its ending, such as "*.md"',
        "b.png": "no known data format",
        "c.png": "no known data format",
        "index.csv": "no data set of the policy covers it",
        "own/d.txt": "its data set mine is for sovereign-build",
    }
    (tmp_path / "\x1b[31m.txt").write_text("")
    assert "(?[31m.txt, a.txt)" in select_data(tmp_path, None).sentence
    said = choice.sentence
    assert said.startswith(
        "trains on 1 file (a.txt), 5 bytes; leaves out 2 files (b.png, c.png): no known data format;"
    )
    assert said.endswith("'protocolls' matches no data file")


def test_hidden_files_are_refused_when_a_users_script_sees_the_folder(tmp_path: Path) -> None:
    (tmp_path / ".drafts").mkdir()
    for name in ("a.txt", "._a.txt", ".drafts/b.txt"):
        (tmp_path / name).write_text("text\n")
    write_policy(tmp_path, ("texts", "open", "shared-base", ["*.txt"]))
    assert len(select_data(tmp_path, None).trained) == 1
    with pytest.raises(UnlabelledDataError, match=r"\.drafts/b\.txt is hidden"):
        select_data(tmp_path, None, script_sees_folder=True)


def test_a_folder_without_anything_to_train_on_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text\n")
    write_policy(tmp_path, ("texts", "open", "evaluation", ["*.txt"]))
    with pytest.raises(PolicyError, match="not for shared-base"):
        select_data(tmp_path, None)
    with pytest.raises(UsageError, match="does not exist"):
        select_data(tmp_path / "nowhere", None)


@pytest.mark.parametrize("name", ["b.txt", "B.TXT"])
def test_text_without_a_label_is_refused_in_any_letter_case(tmp_path: Path, name: str) -> None:
    for each in ("a.md", name):
        (tmp_path / each).write_text("text\n")
    write_policy(tmp_path, ("texts", "open", "shared-base", ["a.md"]))
    with pytest.raises(UnlabelledDataError, match=f"{name} has no label"):
        select_data(tmp_path, None)
