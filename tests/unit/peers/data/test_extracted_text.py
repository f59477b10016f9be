"""PDF, DOCX, HTML, EPUB and mail give their text or a refusal, and base64 is no text."""

import base64
import gzip
import io
import json
import random
import struct
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from pypdf import PageObject

from peers.data import gather
from peers.data.documents.embedded import cut_outside_base64, without_base64
from peers.data.documents.limits import RefusedError
from peers.data.documents.mail import mails
from peers.data.documents.pdf import pdf_text
from peers.data.formats.remarks import Remarks
from swarm.errors import DataError
from tests.unit.peers.data.packing import pack_corpus, read_packed_texts, write_tokenizer
from tests.unit.peers.data.preview import shown
from tests.unit.peers.data.sample_documents import (
    SCAN,
    docx_paragraph,
    label,
    make_docx,
    make_epub,
    make_mail,
    make_mbox,
    make_pdf,
    make_zip,
)

TEXT = "Fähre\n\nFrom May on, the quay is open."
TITLE, BODY = TEXT.split("\n\n")
PICTURE = base64.b64encode(random.Random(1).randbytes(1000)).decode()
WRAPPED = base64.encodebytes(random.Random(1).randbytes(1000)).decode().strip()


def in_every_format(body: str) -> dict[str, bytes]:
    return {
        "a.pdf": make_pdf(TITLE, body),
        "locked.PDF": make_pdf(TITLE, body, password=""),
        "a.docx": make_docx(docx_paragraph(TITLE), docx_paragraph(body)),
        "a.html": f"<h1>{TITLE}</h1><p>{body}".encode(),
        "a.epub": make_epub(TITLE, body),
        "a.eml": make_mail(TITLE, body),
        "a.mbox.gz": gzip.compress(make_mbox(make_mail(TITLE, body)), mtime=0),
        "a.md": f"{TITLE}\n\n{body}".encode(),
        "a.jsonl": json.dumps({"text": f"{TITLE}\n\n{body}"}).encode(),
    }


def read(name: str, data: bytes) -> list[str]:
    return list(gather.documents_in(io.BytesIO(data), gather.DataFile(path=name.encode()), None))


@pytest.mark.parametrize("picture", [f"data:image/png;base64,{PICTURE}", WRAPPED], ids=["address", "lines"])
def test_every_format_packs_to_the_same_text_without_its_base64(tmp_path: Path, picture: str) -> None:
    (folder := tmp_path / "text").mkdir()
    for name, data in (files := in_every_format(f"{BODY} [{picture}]")).items():
        (folder / name).write_bytes(data)
    said = pack_corpus(folder, tmp_path / "out", "--licence", "MIT", "--tokenizer", write_tokenizer("bytes", tmp_path))[
        "said"
    ]
    assert read_packed_texts(tmp_path / "out") == [f"{TEXT} []"] * len(files)
    assert "extracts the text of 7 files" in said
    assert "mail are left out: 1 in a.eml, 1 in a.mbox.gz" in said
    assert f"base64 are left out: {', '.join(f'1 in {name}' for name in sorted(files))}" in said


_WORD = (
    "<p><pPr><tabs><tab/></tabs></pPr><r><t>Ke</t></r><ins><r><t>pt</t></r></ins><del><r><delText>x</delText></r></del>"
    "<r><rPr><vanish/></rPr><t>x</t></r><r><instrText>PAGE</instrText><noBreakHyphen/><t>on</t></r></p>"
    f"<tbl>{f'<tr><tc>{docx_paragraph(str(1))}</tc><tc>{docx_paragraph(str(2))}</tc></tr>' * 2}</tbl>"
    f"<Choice>{docx_paragraph('Box')}</Choice><Fallback>{docx_paragraph('Box')}</Fallback>"
)
_READ = {
    "changes.docx": (make_docx(_WORD), "Kept-on\n\n1\t2\n1\t2\n\nBox"),
    "unseen.html": (
        b'<nav>x</nav><script>x</script><!--x--><p style="display: none">x<p>a<b>b</b>\n &amp; c',
        "ab & c",
    ),
    "gaps.html": (b"<table><tr><td>1<td>2<tr><td>3</table><pre>a\n  b</pre>c<br>d", "1\t2\n3\n\na\n  b\n\nc\nd"),
    "late.html": (b"<html><body><p>a</p></body></html><p>b", "a\n\nb"),
    "declared.htm": ('<meta charset="windows-1250">Łódź'.encode("cp1250"), "Łódź"),
    "misdeclared.htm": ('<meta charset="iso-8859-1">Łódź'.encode(), "Łódź"),
    "marked.htm": ("<p>Łódź".encode("utf-16"), "Łódź"),
    "html.eml": (b"Subject: \xc3\xa4\r\nContent-Type: text/html; charset=x\r\n\r\n<p>\xf6</p>", "ä\n\nö"),
    "japanese.eml": ("Content-Type: text/plain; charset=ISO-2022-JP\n\n港".encode("iso-2022-jp"), "港"),
}


@pytest.mark.parametrize("name", _READ)
def test_extracted_text_is_the_visible_text(name: str) -> None:
    assert read(name, _READ[name][0]) == [_READ[name][1]]


def test_a_mailbox_has_a_document_for_each_mail() -> None:
    data = make_mbox(*(make_mail(str(number), BODY) for number in range(3)))
    assert read("a.mbox", data) == read("a.mbox", data.replace(b"\n", b"\r\n")) == [f"{n}\n\n{BODY}" for n in range(3)]
    assert list(mails(data[at : at + 7] for at in range(0, len(data), 7))) == list(mails(iter([data])))


def test_scans_and_damaged_pages_are_counted_and_named(tmp_path: Path) -> None:
    (tmp_path / "scan.pdf").write_bytes(make_pdf(SCAN, SCAN))
    (tmp_path / "half.pdf").write_bytes(make_pdf(BODY, SCAN))
    (tmp_path / "torn.pdf").write_bytes(make_pdf(TITLE, TITLE).replace(b"stream\nx\x9c", b"stream\nzz", 1))
    label(tmp_path, all='files = ["*.pdf"]')
    said = "\n".join(shown(tmp_path)["warnings"])
    assert "scans: 1 in half.pdf, 2 in scan.pdf" in said
    assert "skipped: 1 in scan.pdf; a scan needs OCR" in said
    assert "incomplete: 1 in torn.pdf" in said


def test_documents_need_a_pattern_and_a_known_format(tmp_path: Path) -> None:
    for name in ("a.txt", "b.pdf", "c.msg", "d.odt"):
        (tmp_path / name).write_text(BODY)
    label(tmp_path, all='files = ["*"]', other='files = ["b*"]')
    for each, way_on in zip(shown(tmp_path)["left_out"], ('"**/*.pdf"', ".eml", ".docx"), strict=True):
        assert way_on in each["why"]


def _stating(size_bytes: int) -> bytes:
    data = bytearray(make_docx(docx_paragraph("secret " * 1000)))
    struct.pack_into("<I", data, data.rindex(b"PK\1\2") + 24, size_bytes)
    return bytes(data)


_LAUGHS = "".join(f'<!ENTITY e{n + 1} "{f"&e{n};" * 10}">' for n in range(10))
_MIXED = b"Content-Type: multipart/mixed; boundary=b\n\n"
_REFUSED: dict[str, tuple[Callable[[], bytes], str]] = {
    "password.pdf": (lambda: make_pdf("secret", password="x"), "it is encrypted"),
    "cut.pdf": (lambda: make_pdf("secret")[:300], "damaged, or not PDF"),
    "page.pdf": (lambda: b"<html>secret", "damaged, or not PDF"),
    "bomb.pdf": (lambda: make_pdf(b" " * 10**7), "more than 8,388,608 bytes"),
    "bomb.docx": (lambda: _stating(4 * 10**9), "more than 8,388,608 bytes"),
    "tags.docx": (lambda: make_docx("<p/>" * 10**6), "more than 8,388,608 bytes"),
    "bomb.html.gz": (lambda: gzip.compress(b"<p>" * 3 * 10**6), "more than 8,388,608 bytes"),
    "lying.docx": (lambda: _stating(200), "damaged"),
    "laughs.docx": (
        lambda: make_docx(docx_paragraph("&e10;"), doctype=f'<!DOCTYPE d [<!ENTITY e0 "a">{_LAUGHS}]>'),
        "damaged",
    ),
    "cut.docx": (lambda: make_docx("<p><r><t>secret"), "damaged"),
    "password.docx": (lambda: b"\xd0\xcf\x11\xe0secret", "encrypted"),
    "other.docx": (lambda: make_zip({"secret": ""}), "not DOCX"),
    "deep.docx": (lambda: make_docx("<p>" * 5000 + "</p>" * 5000), "more than 1,000 deep"),
    "deep.html": (lambda: b"<div>" * 10**5, "more than 1,000 deep"),
    "binary.html": (lambda: make_docx(""), "no HTML"),
    "drm.epub": (lambda: make_epub("secret", encrypted="c%201.xhtml"), "it is encrypted"),
    "bomb.epub": (lambda: make_epub(" " * 10**6, times=5000), "more than 8,388,608 bytes"),
    "deep.eml": (lambda: b"Content-Type: message/rfc822\n\n" * 5000, "too deep|1,000 parts"),
    "parts.eml": (lambda: _MIXED + b"--b\n\na\n" * 5000, "more than 1,000 parts"),
    "outlook.eml": (lambda: b"\xd0\xcf\x11\xe0secret", "not a mail"),
}


@pytest.mark.parametrize("name", _REFUSED)
def test_a_bad_file_is_refused_with_its_name_and_without_its_content(name: str) -> None:
    make, cause = _REFUSED[name]
    with pytest.raises(DataError, match=f"^{name}: .*({cause})") as refusal:
        read(name, make())
    assert "secret" not in str(refusal.value)


def test_a_document_cannot_include_another_file(tmp_path: Path) -> None:
    (other := tmp_path / "other").write_text("secret")
    with pytest.raises(DataError, match="damaged"):
        read(
            "a.docx", make_docx(docx_paragraph("&e;"), doctype=f'<!DOCTYPE d [<!ENTITY e SYSTEM "{other.as_uri()}">]>')
        )


def test_damaged_files_give_text_or_a_refusal_and_print_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    draw = random.Random(1)
    for name, whole in list(in_every_format(BODY).items()) * 60:
        at = draw.randrange(len(whole))
        try:
            assert len("".join(read(name, whole[:at] + draw.randbytes(3) + whole[at + draw.randrange(9) :]))) < 2000
        except DataError as error:
            assert str(error).startswith(name)
            assert "quay" not in str(error)
    assert capfd.readouterr() == ("", "")


def test_base64_is_removed_across_part_boundaries_and_other_long_words_stay() -> None:
    kept = ", ".join(("ACGTacgt" * 99, "3141" * 99, "9f0a" * 99, "-" * 400, "src/main/Java2/" * 40, PICTURE[:88]))
    text = f"{kept} ![](data:image/png;base64,{PICTURE}) and\n{WRAPPED}\nMore text"
    for size in (1, 50, 999):
        parts = cut_outside_base64(text[at : at + size] for at in range(0, len(text), size))
        assert "".join(without_base64(parts, "a", Remarks())) == f"{kept} ![]() and\n\nMore text"
    assert "".join(read("a.md", f"a {PICTURE[:1200] * 6000} b".encode())) == "a  b"


def test_a_file_with_base64_is_not_used_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gather, "IN_PLACE_BYTES", 1)
    (tmp_path / "a.md").write_text(f"[{PICTURE}]\n")
    files = [gather.DataFile(path=bytes(tmp_path / "a.md"))]
    assert (
        gather.gather(files, tmp_path).read(0, 99) == gather.as_text_files(files, tmp_path)[0].read_bytes() == b"[]\n"
    )


def test_a_pdf_that_unpacks_too_far_is_refused_before_any_page_is_extracted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(PageObject, "extract_text")
    with pytest.raises(RefusedError, match="more than 8,388,608 bytes"):
        pdf_text(io.BytesIO(make_pdf(*[b"q Q " * 10**6] * 3)), Counter())
