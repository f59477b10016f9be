"""Reading the demo's `--data` folder, which has one subfolder for each region."""

import lzma
from pathlib import Path

import pytest

from peers.demo.text.folder import read_folder
from swarm.errors import DataError, UsageError
from tests.unit.peers.data.policies import write_policy


def write(path: Path, word: str, lines: int = 60) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(f"{word} line number {i} of the file" for i in range(lines)))


def three_regions(folder: Path) -> None:
    write(folder / "eu" / "de.txt", "eins")
    write(folder / "eu" / "es" / "a.txt", "uno")
    write(folder / "eu" / "es" / "b.txt", "dos")
    write(folder / "east-asia" / "notes on ja.txt", "ichi")
    write(folder / "southeast-asia" / "vi.txt", "mot")
    for home in folder.iterdir():
        write_policy(home, ("texts", "open", "shared-base", ["**/*"]))


def test_languages_come_from_names_and_one_line_in_ten_is_held_out(tmp_path: Path) -> None:
    three_regions(tmp_path / "data")
    found = read_folder(tmp_path / "data", tmp_path / "cache")
    assert {region.name: dict(region.jurisdictions) for region in found.regions} == {
        "eu": {"de": "DE", "es": "DE"},
        "east-asia": {"east-asia": "JP"},
        "southeast-asia": {"vi": "VN"},
    }
    train = found.corpus.train["es"].read_text().splitlines()
    held_out = found.corpus.held_out["es"].read_text().splitlines()
    assert len(train) + len(held_out) == 120
    assert 0 < len(held_out) < 30


def test_files_are_read_as_a_peer_reads_them_and_the_others_are_named(tmp_path: Path) -> None:
    three_regions(data := tmp_path / "data")
    write(data / "eu" / "README.md", "card")
    rows = "".join(f'{{"text": "une ligne du fichier, la {n}"}}\n' for n in range(60)) + '{"text": null}\n'
    (data / "eu" / "fr.jsonl.xz").write_bytes(lzma.compress(rows.encode()))
    found = read_folder(data, tmp_path / "cache")
    assert set(found.regions[0].jurisdictions) == {"de", "es", "fr"}
    assert all(line.startswith("une ligne") for line in found.corpus.train["fr"].read_text().splitlines())
    said = found.accountings["eu"].document
    assert said["left_out"] == [{"path": "eu/README.md", "why": "a card or metadata"}]
    assert said["skipped_rows"] == 1


@pytest.mark.parametrize(
    ("breakage", "message"),
    [
        ("missing region", "east-asia is missing"),
        ("empty region", "holds no data"),
        ("short text", "too little text in 'de'"),
        ("shared language", "'de' is a language of another region"),
    ],
)
def test_unusable_folders_are_refused_in_one_line(tmp_path: Path, breakage: str, message: str) -> None:
    data = tmp_path / "data"
    three_regions(data)
    asia = data / "east-asia"
    if breakage in {"missing region", "empty region"}:
        (asia / "notes on ja.txt").unlink()
    if breakage == "missing region":
        (asia / "policy.toml").unlink()
        asia.rmdir()
    if breakage == "short text":
        write(data / "eu" / "de.txt", "eins", lines=1)
    if breakage == "shared language":
        write(asia / "de.txt", "eins")
    with pytest.raises(DataError, match=message) as caught:
        read_folder(data, tmp_path / "cache")
    assert "\n" not in str(caught.value)


def test_a_path_that_does_not_exist_is_wrong_usage(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="not a folder"):
        read_folder(tmp_path / "nowhere", tmp_path / "cache")
