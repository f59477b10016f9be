"""Tapestry extracts the visible text of PDF, DOCX, HTML, EPUB and mail files, and refuses damaged or oversized ones.

It also removes pictures that are embedded as base64 from text of any format, since a model should not learn those.
"""

import base64
import gzip
import io
import json
import random
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from peers.data import gather
from peers.documents.embedded import cut_outside_base64, without_base64
from peers.documents.remarks import Remarks
from swarm.errors import DataError
from tests.unit.peers.data.data_folder import data_show_report, write_data_folder
from tests.unit.peers.data.packing import pack_corpus, read_packed_texts, write_tokenizer
from tests.unit.peers.data.policies import write_open_policy
from tests.unit.peers.data.sample_documents import (
    SCANNED_PAGE,
    docx_paragraph,
    make_docx,
    make_epub,
    make_mail,
    make_mbox,
    make_pdf,
    make_zip,
)

TITLE = "Fähre"
BODY = "From May on, the quay is open."
PICTURE = random.Random(1).randbytes(1000)
BASE64_IN_ONE_LINE = base64.b64encode(PICTURE).decode()
BASE64_IN_LINES = base64.encodebytes(PICTURE).decode().strip()
DATA_URL = f"data:image/png;base64,{BASE64_IN_ONE_LINE}"


def make_file_in_every_format(body: str) -> dict[str, bytes]:
    """Return files by name, each of which has `TITLE` and `body` as its text."""
    return {
        "a.pdf": make_pdf(TITLE, body),
        "locked.PDF": make_pdf(TITLE, body, password=""),
        "a.docx": make_docx(docx_paragraph(TITLE) + docx_paragraph(body)),
        "a.html": f"<h1>{TITLE}</h1><p>{body}".encode(),
        "a.epub": make_epub(TITLE, body),
        "a.eml": make_mail(TITLE, body),
        "a.mbox.gz": gzip.compress(make_mbox(make_mail(TITLE, body)), mtime=0),
        "a.md": f"{TITLE}\n\n{body}".encode(),
        "a.jsonl": json.dumps({"text": f"{TITLE}\n\n{body}"}).encode(),
    }


def extract_texts(name: str, content: bytes) -> list[str]:
    return list(gather.documents_in(io.BytesIO(content), gather.DataFile(path=name.encode()), remarks=None))


@pytest.mark.parametrize("picture", [DATA_URL, BASE64_IN_LINES], ids=["data URL", "lines"])
def test_every_format_packs_to_the_same_text_without_its_base64(tmp_path: Path, picture: str) -> None:
    files = make_file_in_every_format(f"{BODY} [{picture}]")
    data = write_data_folder(tmp_path / "text", files)

    report = pack_corpus(data, tmp_path / "out", "--licence", "MIT", "--tokenizer", write_tokenizer("bytes", tmp_path))

    assert read_packed_texts(tmp_path / "out") == [f"{TITLE}\n\n{BODY} []"] * len(files)
    assert "extracts the text of 7 files" in report["stderr"]  # all but Markdown and JSON lines
    assert "mail are left out: 2\n" in report["stderr"]
    one_in_each_file = ", ".join(f"1 in {name}" for name in sorted(files))
    assert f"base64 are left out: {one_in_each_file}" in report["stderr"]


def test_scans_and_damaged_pages_are_counted_and_named(tmp_path: Path) -> None:
    (tmp_path / "scan.pdf").write_bytes(make_pdf(SCANNED_PAGE, SCANNED_PAGE))
    (tmp_path / "half.pdf").write_bytes(make_pdf(BODY, SCANNED_PAGE))
    zlib_header = b"x\x9c"
    with_first_page_damaged = make_pdf(TITLE, TITLE).replace(b"stream\n" + zlib_header, b"stream\nzz", 1)
    (tmp_path / "torn.pdf").write_bytes(with_first_page_damaged)
    write_open_policy(tmp_path, all='files = ["*.pdf"]')

    warnings = "\n".join(data_show_report(tmp_path)["warnings"])

    assert "scans: 1 in half.pdf, 2 in scan.pdf" in warnings
    assert "skipped: 1 in scan.pdf; a scan needs OCR" in warnings
    assert "incomplete: 1 in torn.pdf" in warnings


def test_documents_need_a_pattern_with_their_ending_and_a_known_format(tmp_path: Path) -> None:
    write_data_folder(tmp_path, dict.fromkeys(["a.txt", "b.pdf", "c.msg", "d.pages", "e.tiff"], BODY.encode()))
    write_open_policy(tmp_path, all='files = ["*"]', other='files = ["b*"]')

    pdf, outlook_mail, other_document, scan = data_show_report(tmp_path)["left_out"]

    # Each reason says what would work instead.
    assert '"**/*.pdf"' in pdf["why"]
    assert ".eml" in outlook_mail["why"]
    assert ".docx" in other_document["why"]
    assert "tesseract" in scan["why"]


def make_docx_that_claims(*, unpacked_bytes: int) -> bytes:
    """Return a DOCX file whose zip directory states a false size for the text, which has some 7,000 bytes."""
    content = bytearray(make_docx(docx_paragraph("secret " * 1000)))
    last_directory_entry = content.rindex(b"PK\1\2")
    size_field_offset = 24
    struct.pack_into("<I", content, last_directory_entry + size_field_offset, unpacked_bytes)
    return bytes(content)


def make_billion_laughs_docx() -> bytes:
    """Return a DOCX file with ten XML entities, each of which expands to ten of the one before."""
    entities = '<!ENTITY e0 "a">'
    for level in range(10):
        expansion = f"&e{level};" * 10
        entities += f'<!ENTITY e{level + 1} "{expansion}">'
    return make_docx(docx_paragraph("&e10;"), doctype=f"<!DOCTYPE d [{entities}]>")


TOO_LARGE = "more than 8,388,608 bytes"
OLE_SIGNATURE = b"\xd0\xcf\x11\xe0"
"""The beginning of Outlook's messages and of encrypted Word files."""
MULTIPART_HEADER = b"Content-Type: multipart/mixed; boundary=b\n\n"
BAD_FILES: dict[str, tuple[Callable[[], bytes], str]] = {
    "password.pdf": (lambda: make_pdf("secret", password="x"), "it is encrypted"),
    "cut.pdf": (lambda: make_pdf("secret")[:300], "damaged, or not PDF"),
    "page.pdf": (lambda: b"<html>secret", "damaged, or not PDF"),
    "bomb.docx": (lambda: make_docx_that_claims(unpacked_bytes=4 * 10**9), TOO_LARGE),
    "tags.docx": (lambda: make_docx("<p/>" * 10**6), TOO_LARGE),
    "bomb.html.gz": (lambda: gzip.compress(b"<p>" * 3 * 10**6), TOO_LARGE),
    "lying.docx": (lambda: make_docx_that_claims(unpacked_bytes=200), "damaged"),
    "laughs.docx": (make_billion_laughs_docx, "damaged"),
    "cut.docx": (lambda: make_docx("<p><r><t>secret"), "damaged"),
    "password.docx": (lambda: OLE_SIGNATURE + b"secret", "encrypted"),
    "other.docx": (lambda: make_zip({"secret": ""}), "not DOCX"),
    "deep.docx": (lambda: make_docx("<p>" * 5000 + "</p>" * 5000), "more than 1,000 deep"),
    "deep.html": (lambda: b"<div>" * 10**5, "more than 10,000 deep"),
    "binary.html": (lambda: make_docx(""), "no HTML"),
    "drm.epub": (lambda: make_epub("secret", encrypted="c%201.xhtml"), "it is encrypted"),
    "bomb.epub": (lambda: make_epub(" " * 10**6, times=5000), TOO_LARGE),
    "parts.eml": (lambda: MULTIPART_HEADER + b"--b\n\na\n" * 5000, "more than 1,000 parts"),
    "outlook.eml": (lambda: OLE_SIGNATURE + b"secret", "not a mail"),
}
"""For each file name, a function that makes the content, and a pattern for the cause of the refusal."""


@pytest.mark.parametrize("name", BAD_FILES)
def test_a_bad_file_is_refused_with_its_name_and_without_its_content(name: str) -> None:
    make_content, cause = BAD_FILES[name]

    with pytest.raises(DataError, match=f"^{name}: .*({cause})") as refusal:
        extract_texts(name, make_content())

    assert "secret" not in str(refusal.value)


def test_a_document_cannot_include_another_file(tmp_path: Path) -> None:
    other_file = tmp_path / "other"
    other_file.write_text("secret")
    external_entity = f'<!DOCTYPE d [<!ENTITY e SYSTEM "{other_file.as_uri()}">]>'

    with pytest.raises(DataError, match="damaged"):
        extract_texts("a.docx", make_docx(docx_paragraph("&e;"), doctype=external_entity))


def test_damaged_files_give_text_or_a_refusal_and_print_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    rng = random.Random(1)
    intact_files = make_file_in_every_format(BODY)

    for _ in range(60):
        for name, intact in intact_files.items():
            position = rng.randrange(len(intact))
            damaged = intact[:position] + rng.randbytes(3) + intact[position + rng.randrange(9) :]
            try:
                text = "".join(extract_texts(name, damaged))
            except DataError as error:
                assert str(error).startswith(name)
                assert "quay" not in str(error)
            else:
                assert len(text) < 2000

    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("part_size", [1, 50, 999])
def test_base64_is_removed_across_part_boundaries_and_other_long_words_stay(part_size: int) -> None:
    short_base64 = BASE64_IN_ONE_LINE[:88]
    long_words = ", ".join(("ACGTacgt" * 99, "3141" * 99, "9f0a" * 99, "-" * 400, "src/main/Java2/" * 40, short_base64))
    text = f"{long_words} ![]({DATA_URL}) and\n{BASE64_IN_LINES}\nMore text"
    parts = (text[start : start + part_size] for start in range(0, len(text), part_size))

    cleaned = "".join(without_base64(cut_outside_base64(parts), "a", Remarks()))

    assert cleaned == f"{long_words} ![]() and\n\nMore text"


def test_megabytes_of_base64_are_removed() -> None:
    huge_picture = BASE64_IN_ONE_LINE[:1200] * 6000

    assert "".join(extract_texts("a.md", f"a {huge_picture} b".encode())) == "a  b"


def test_a_file_with_base64_is_not_used_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Plain files above this size are otherwise read as they are, without a copy.
    monkeypatch.setattr(gather, "IN_PLACE_BYTES", 1)
    (tmp_path / "a.md").write_text(f"[{BASE64_IN_ONE_LINE}]\n")
    files = [gather.DataFile(path=bytes(tmp_path / "a.md"))]

    assert gather.gather(files, tmp_path).read(0, 99) == b"[]\n"
    assert gather.as_text_files(files, tmp_path)[0].read_bytes() == b"[]\n"
