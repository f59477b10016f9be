"""Tests how `tapestry demo --data FOLDER` reads the user's own text, which has one subfolder for each region."""

import lzma
import shutil
from pathlib import Path

import pytest

from peers.demo.text.folder import read_folder
from swarm.errors import DataError, UsageError
from tests.unit.peers.data.policies import write_policy

LINES_PER_FILE = 60


def write_lines(path: Path, first_word: str, count: int = LINES_PER_FILE) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(f"{first_word} line number {number} of the file" for number in range(count)))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A usable folder for the three regions, each with a policy that allows all its files."""
    folder = tmp_path / "data"
    write_lines(folder / "eu" / "de.txt", "eins")
    write_lines(folder / "eu" / "es" / "a.txt", "uno")
    write_lines(folder / "eu" / "es" / "b.txt", "dos")
    write_lines(folder / "east-asia" / "notes on ja.txt", "ichi")
    write_lines(folder / "southeast-asia" / "vi.txt", "mot")
    for region_folder in folder.iterdir():
        write_policy(region_folder, ("texts", "open", "shared-base", ["**/*"]))
    return folder


def test_languages_come_from_the_names_of_files_and_folders(data: Path, tmp_path: Path) -> None:
    contents = read_folder(data, tmp_path / "cache")

    country_by_language = {region.name: dict(region.jurisdictions) for region in contents.regions}
    assert country_by_language == {
        "eu": {"de": "DE", "es": "DE"},
        "east-asia": {"east-asia": "JP"},  # "notes on ja" is no language code, so the region's name is used.
        "southeast-asia": {"vi": "VN"},
    }


def test_about_one_line_in_ten_is_held_out(data: Path, tmp_path: Path) -> None:
    corpus = read_folder(data, tmp_path / "cache").corpus

    train = corpus.train["es"].read_text().splitlines()
    held_out = corpus.held_out["es"].read_text().splitlines()
    assert len(train) + len(held_out) == 2 * LINES_PER_FILE
    assert 0 < len(held_out) < 30


def test_files_are_read_as_a_peer_reads_them_and_the_others_are_named(data: Path, tmp_path: Path) -> None:
    write_lines(data / "eu" / "README.md", "card")
    rows = [f'{{"text": "une ligne du fichier, la {number}"}}\n' for number in range(LINES_PER_FILE)]
    rows.append('{"text": null}\n')
    (data / "eu" / "fr.jsonl.xz").write_bytes(lzma.compress("".join(rows).encode()))

    contents = read_folder(data, tmp_path / "cache")

    assert set(contents.regions[0].jurisdictions) == {"de", "es", "fr"}
    french = contents.corpus.train["fr"].read_text().splitlines()
    assert all(line.startswith("une ligne") for line in french)
    report = contents.accountings["eu"].json_fields
    assert report["left_out"] == [{"path": "eu/README.md", "why": "a card or metadata"}]
    assert report["skipped_rows"] == 1


def assert_refused_in_one_line(data: Path, message: str) -> None:
    with pytest.raises(DataError, match=message) as caught:
        read_folder(data, data.with_name("cache"))
    assert "\n" not in str(caught.value)


def test_a_missing_region_is_refused(data: Path) -> None:
    shutil.rmtree(data / "east-asia")

    assert_refused_in_one_line(data, "east-asia is missing")


def test_a_region_without_text_is_refused(data: Path) -> None:
    (data / "east-asia" / "notes on ja.txt").unlink()

    assert_refused_in_one_line(data, "holds no data")


def test_a_language_with_too_little_text_is_refused(data: Path) -> None:
    write_lines(data / "eu" / "de.txt", "eins", count=1)

    assert_refused_in_one_line(data, "too little text in 'de'")


def test_a_language_in_two_regions_is_refused(data: Path) -> None:
    write_lines(data / "east-asia" / "de.txt", "eins")

    assert_refused_in_one_line(data, "'de' is a language of another region")


def test_a_path_that_does_not_exist_is_wrong_usage(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="not a folder"):
        read_folder(tmp_path / "nowhere", tmp_path / "cache")
