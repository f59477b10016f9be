"""A mail gives the subject and the body that its recipient has read, and none of its other headers."""

import base64
import quopri

import pytest

from peers.documents.encodings import UNKNOWN_ENCODING
from peers.documents.mail import body, reader, transfer
from peers.documents.mail.selection import BROKEN_HEADERS
from peers.documents.mail.transfer import DAMAGED_BASE64
from tests.unit.peers.documents.html.pages import ARTICLE, BOILERPLATE, PARAGRAPHS, site_page
from tests.unit.peers.documents.mail.samples import (
    BODY,
    TEXT,
    Result,
    make_mail,
    make_mail_of,
    make_mailbox,
    make_multipart,
    make_part,
    read,
)

PLAIN = make_part("Content-Type: text/plain", BODY)
STUB = make_part("Content-Type: text/plain", "Please use a program that shows HTML.")
HTML = make_part("Content-Type: text/html", f"<p>{BODY}")
BASE64 = "Content-Transfer-Encoding: base64"


@pytest.mark.parametrize(
    "alternatives",
    [
        [STUB, HTML],
        [HTML, STUB],
        [STUB, make_multipart("related", HTML)],
        [STUB, HTML, make_part("Content-Type: text/calendar", "BEGIN:VCALENDAR")],
        [PLAIN, make_part("Content-Type: text/enriched", "<bold>x</bold>")],
        [PLAIN, make_part("Content-Type: text/html", " ")],
    ],
)
def test_the_alternative_that_a_mail_program_shows_is_read(alternatives: list[bytes]) -> None:
    assert read(make_mail_of(make_multipart("alternative", *alternatives))) == Result([TEXT])


def test_the_plain_alternative_does_not_bring_back_what_the_html_hides() -> None:
    html = make_part("Content-Type: text/html", '<p style="display:none">secret')

    assert read(make_mail_of(make_multipart("alternative", make_part("", "secret"), html))).texts == ["Ferry"]


@pytest.mark.parametrize(
    ("link", "address"),
    [
        ("cid:style%40example.org", "Content-ID: <style@example.org>"),
        ("cid:style@example.org", "Content-Location: cid:style@example.org"),
        ("https://example.org/a/b.css?v=1", "Content-Location: https://example.org/\n a/b.css?v=1"),
        ("a/b.css", "Content-Location: https://example.org/a/b.css"),
    ],
)
def test_a_style_sheet_in_a_related_part_hides_text(link: str, address: str) -> None:
    html = make_part("Content-Type: text/html", f'<link rel="stylesheet" href="{link}"><p class="a">secret<p>{BODY}')
    sheet = make_part(f"Content-Type: text/css\n{address}\n{BASE64}", base64.b64encode(b".a { display: none }"))

    assert read(make_mail_of(make_multipart("related", html, sheet))) == Result([TEXT])


def test_all_inline_parts_are_read_but_not_the_text_around_them() -> None:
    parts = "secret\n--b\n\nOne\n--b-not\n--b \nNote: two\n--b--\nsecret"

    assert read(make_mail("Content-Type: multipart/mixed\n\tboundary=b", parts)) == Result(
        ["Ferry\n\nOne\n--b-not\n\nNote: two"]
    )


@pytest.mark.parametrize(
    "broken_lines",
    ["a broken line", "Täst: x", "X Bad Name: x\n continued", ": x", "To: a@example.org,\nb@example.org"],
)
def test_a_broken_line_does_not_turn_later_headers_into_text(broken_lines: str) -> None:
    mail = make_mail(f"{broken_lines}\nBcc: secret@example.org\n{BASE64}", base64.b64encode(BODY.encode()))

    assert read(mail) == Result([TEXT], {BROKEN_HEADERS: 1})


def test_a_stray_empty_line_does_not_turn_later_headers_into_text() -> None:
    assert read(make_mail("To: ben@example.org\n\nBcc: secret@example.org")) == Result([TEXT], {BROKEN_HEADERS: 1})


def test_a_body_may_begin_with_quoted_headers() -> None:
    text = "From: Ben\nDate: Monday\nSubject: Pier\n\nIt is open."

    assert read(make_mail(body=text)) == Result([f"Ferry\n\n{text}"])


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\r", b"\r\r\n"])
def test_any_line_ends_are_read(line_end: bytes) -> None:
    mail = make_mail_of(make_multipart("mixed", make_part("", "One\n\nTwo")))

    assert read(mail.replace(b"\n", line_end)) == Result(["Ferry\n\nOne\n\nTwo"])


@pytest.mark.parametrize(
    ("parameters", "lines", "text"),
    [
        ("format=flowed", "The pier \nis open.\nBye", "The pier is open.\nBye"),
        ('Format="Flowed"; DelSp=Yes', "図書 \n館 and  \nmore", "図書館 and more"),
        ("format=flowed", "> a \n> b \n>> c \n>>d\ne", "> a b \n>> c d\ne"),
        ("format=flowed", "a \n From b\n >c", "a From b\n>c"),
        ("format=flowed", "a \n\nb \n-- \nAnn", "a \n\nb \n-- \nAnn"),
        ("format=fixed; delsp=yes", "a \nb", "a \nb"),
    ],
)
def test_flowed_lines_are_joined(parameters: str, lines: str, text: str) -> None:
    mail = make_mail(f"Content-Type: text/plain; {parameters}", lines)

    assert read(mail.replace(b"\n", b"\r\n")) == Result([f"Ferry\n\n{text}"])


@pytest.mark.parametrize(
    ("raw", "subject"),
    [
        (b"=?ISO-2022-JP?B?GyRCLSE5QRsoQg==?=", "①港"),
        (b"\x1b$B9A\x1b(B", "港"),
        (b"=?iso-8859-8-i?Q?=F9=EC=E5=ED?=", "שלום"),
        (b"Re: =?x-sjis?b?jWA?= today", "Re: 港 today"),
        (b"=?utf-8?Q?F=C3?=\n =?UTF-8?Q?=A4hre_um?= =?latin1*de?Q?_zw=F6lf?=", "Fähre um zwölf"),
        (b"=?utf-7?Q?+AOQ?= =?utf-7?Q?b?=", "äb"),
        (b"One\n\ttwo + three", "One two + three"),
        ("Fähre".encode(), "Fähre"),
        ("Паром".encode("koi8-r"), "Паром"),
    ],
)
def test_subjects_are_decoded(raw: bytes, subject: str) -> None:
    mail = b"Subject: " + raw + b"\nContent-Type: text/plain; charset=koi8-r (Russian)\n\nText"

    assert read(mail) == Result([f"{subject}\n\nText"])


@pytest.mark.parametrize(
    ("headers", "content", "text"),
    [
        ("Content-Type: text/plain; charset=ISO-2022-JP", b"\x1b$B-!9A\x1b(B", "①港"),
        ("Content-Type: text/plain; charset*=''utf-7", b"F+AOQ-hre", "Fähre"),
        (f"Content-Type: text/plain; charset=utf-16\n{BASE64}", base64.b64encode("Fähre".encode("utf-16")), "Fähre"),
        ("Content-Type: text/html", '<meta charset="windows-1250">Łódź'.encode("cp1250"), "Łódź"),
        ("Content-Type: text/html; charset=windows-1250", '<meta charset="koi8-r">Łódź'.encode("cp1250"), "Łódź"),
        ("Content-Type: text/html", b"<title>Untitled</title><p>Pier", "Pier"),
        ("Content-Transfer-Encoding: Quoted-Printable", b"F=C3=\n=A4h= \r\nre", "Fähre"),
        (BASE64, b"RsOkaA==\ncmU", "Fähre"),
    ],
)
def test_bodies_are_decoded(headers: str, content: bytes, text: str) -> None:
    assert read(make_mail(headers, content)) == Result([f"Ferry\n\n{text}"])


def test_a_body_in_an_unknown_encoding_is_left_out() -> None:
    assert read(make_mail("Content-Type: text/html; charset=x", b"<p>\xf6")) == Result(["Ferry"], {UNKNOWN_ENCODING: 1})


def test_plain_text_is_not_decoded_as_base64() -> None:
    with_footer = base64.encodebytes(BODY.encode()) + b"-- \nTo leave this list, write to us."

    assert read(make_mail(BASE64, with_footer)) == Result([TEXT], {DAMAGED_BASE64: 1})
    assert read(make_mail(BASE64, BODY)) == Result(["Ferry"], {DAMAGED_BASE64: 1})


@pytest.mark.parametrize("transfer_encoding", ["8bit", "base64", "quoted-printable"])
def test_a_long_text_comes_in_several_documents_with_all_its_words(
    transfer_encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(body, "BLOCK_BYTES", 500)
    monkeypatch.setattr(transfer, "BLOCK_BYTES", 500)
    monkeypatch.setattr(reader, "_DOCUMENT_CHARACTERS", 200)
    text = "".join(f"Fähre {number} 港\n" for number in range(500))
    encode = {"8bit": bytes, "base64": base64.encodebytes, "quoted-printable": quopri.encodestring}[transfer_encoding]

    result = read(make_mail(f"Content-Transfer-Encoding: {transfer_encoding}", encode(text.encode())))

    assert len(result.texts) > 5
    assert " ".join(result.texts).split() == ["Ferry", *text.split()]
    assert result.counts == {}


def test_a_mail_that_resembles_a_web_page_keeps_its_whole_text() -> None:
    (text,) = read(make_mail("Content-Type: text/html", site_page(ARTICLE))).texts

    assert all(passage in text for passage in (*PARAGRAPHS, *BOILERPLATE))


@pytest.mark.parametrize("saved_as", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("declared", ["utf-8", "iso-8859-1", "utf-16"])
def test_a_file_that_was_saved_as_utf16_is_read_whatever_its_mail_declares(saved_as: str, declared: str) -> None:
    mail = make_mail(f"Content-Type: text/plain; charset={declared}", "Die Fähre fährt.")
    mailbox = make_mailbox(mail, mail)

    assert read(mail.decode().encode(saved_as)).texts == ["Ferry\n\nDie Fähre fährt."]
    assert read(mailbox.decode().encode(saved_as), "a.mbox").texts == ["Ferry\n\nDie Fähre fährt."] * 2
