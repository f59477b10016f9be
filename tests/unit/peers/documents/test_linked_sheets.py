"""A page's style sheets are read if they are in the data folder. While one is missing, its colours are unknown."""

import os
from pathlib import Path

import pytest

from peers.data.gather import DataFile, parts_of
from peers.documents import linked_sheets
from peers.documents.html import remarks
from peers.documents.remarks import Remark, Remarks
from tests.unit.peers.data.data_folder import write_data_folder

HIDE_DRAFTS = b".draft { display: none }"
BODY = "<p>Shown</p><p class=draft>Draft</p>"


def read(data: Path, link: str, body: str, files: dict[str, bytes]) -> tuple[list[str], set[Remark]]:
    """Return the words and the remarks of the page news/a.html, which links to one sheet."""
    page = f'<!doctype html><link rel=stylesheet href="{link}">{body}'
    write_data_folder(data, files | {"news/a.html": page.encode()})
    found = Remarks()
    parts = parts_of(DataFile(path=os.fsencode(data / "news/a.html"), depth=2), remarks=found)
    return b"".join(part for part, _ in parts).decode().split(), set(found.counts)


@pytest.mark.parametrize(
    ("link", "name"),
    [
        ("a_files/site.css", "news/a_files/site.css"),
        ("./a%20files/site.CSS?v=2#top", "news/a files/site.CSS"),
        ("a_files\\site.css", "news/a_files/site.css"),
        ("../css/site.css", "css/site.css"),
        ("/css/site.css", "css/site.css"),
    ],
)
def test_a_sheet_in_the_data_folder_hides_text(tmp_path: Path, link: str, name: str) -> None:
    assert read(tmp_path, link, BODY, {name: HIDE_DRAFTS}) == (["Shown"], set())


def test_a_sheet_imports_another_from_its_own_folder(tmp_path: Path) -> None:
    files = {"css/site.css": b"@import 'parts/b.css'; @import 'site.css';", "css/parts/b.css": HIDE_DRAFTS}

    assert read(tmp_path, "../css/site.css", BODY, files) == (["Shown"], set())


@pytest.mark.parametrize(
    "link",
    ["../../out.css", "..%2F..%2Fout.css", "OUT", "file://OUT", ".hidden.css", "notes.txt", "folder.css", "%00.css"],
)
def test_nothing_but_a_sheet_in_the_data_folder_is_read(tmp_path: Path, link: str) -> None:
    (tmp_path / "out.css").write_bytes(HIDE_DRAFTS)
    files = dict.fromkeys(("news/.hidden.css", "news/notes.txt", "news/folder.css/a.css"), HIDE_DRAFTS)
    link = link.replace("OUT", (tmp_path / "out.css").as_posix())

    assert read(tmp_path / "data", link, BODY, files) == (["Shown", "Draft"], set())


def test_a_link_out_of_the_data_folder_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "out.css").write_bytes(HIDE_DRAFTS)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/site.css").symlink_to(tmp_path / "out.css")

    assert read(tmp_path / "data", "../site.css", BODY, {}) == (["Shown", "Draft"], set())


def test_a_sheet_beyond_the_limit_is_missing_and_causes_a_remark(tmp_path: Path) -> None:
    files = {"news/site.css": HIDE_DRAFTS.ljust(linked_sheets.MAX_BYTES + 1)}

    assert read(tmp_path, "site.css", BODY, files) == (["Shown", "Draft"], {linked_sheets.TOO_LARGE})


@pytest.mark.parametrize(
    ("files", "words", "found"),
    [
        ({"news/site.css": b"article { background: white }"}, ["Shown"], set()),
        ({"news/site.css": b""}, [], {remarks.SAME_COLOUR}),
        ({}, ["Shown"], {remarks.MAYBE_SAME_COLOUR}),
    ],
    ids=["on white", "on black", "unknown"],
)
def test_contrast_is_judged_only_with_all_sheets(
    tmp_path: Path, files: dict[str, bytes], words: list[str], found: set[Remark]
) -> None:
    body = "<body style='color: black; background: black'><h1 style='color: white'>News</h1><article>Shown</article>"

    assert read(tmp_path, "site.css", body, files) == (["News", *words], found)


def test_an_element_that_sets_both_colours_hides_its_text_although_a_sheet_is_missing(tmp_path: Path) -> None:
    body = "<p>Shown <span style='color: black; background: black'><b>secret</b></span>"

    assert read(tmp_path, "site.css", body, {}) == (["Shown"], {remarks.SAME_COLOUR})
