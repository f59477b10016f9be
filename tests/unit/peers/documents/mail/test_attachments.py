"""Attachments are left out and counted, however they are marked or embedded."""

import binascii

import pytest

from peers.documents.mail import body, transfer
from peers.documents.mail.inline_files import ATTACHED
from tests.unit.peers.documents.mail.samples import (
    BODY,
    TEXT,
    Result,
    make_mail,
    make_mail_of,
    make_multipart,
    make_part,
    read,
)

SHOWN = make_part("Content-Type: text/plain", BODY)
SECRET = make_part("Content-Type: text/plain", "secret")
UUENCODED_LINE = binascii.b2a_uu(b"secret, " * 5 + b"12345", backtick=True)
INLINE_FILES = {
    "uuencode": b"begin 644 pay list.txt\n" + UUENCODED_LINE * 3 + b"`\nend",
    "uuencode without its end": b"begin 644 a.txt\n" + UUENCODED_LINE.strip(),
    "uuencode without its beginning": UUENCODED_LINE * 3 + b"`\nend",
    "uuencode in base64": b"begin-base64 644 a.txt\nc2VjcmV0\n====",
    "yEnc": b"=ybegin line=128 size=6 name=a.txt\n" + b"\x9d\x8f\x8d\x9c\x8f\x9e" * 20 + b"\n=yend size=6",
    "BinHex": b'(This file must be converted with BinHex 4.0)\n\n:"@%ZG(Kd!&4&@&4dG(Kd\n!!!!"R0PBh*PG!!!:',
    "PGP": b"-----BEGIN PGP MESSAGE-----\nComment: A secret key\n\nc2VjcmV0\n=njUN\n-----END PGP MESSAGE-----",
    "quoted PGP": b"> -----BEGIN PGP SIGNATURE-----\n>\n> c2VjcmV0\n> -----END PGP SIGNATURE-----",
    "private key": b"-----BEGIN RSA PRIVATE KEY-----\nc2VjcmV0\n-----END RSA PRIVATE KEY-----",
}


@pytest.mark.parametrize(
    "headers",
    [
        "Content-Disposition: attachment",
        'Content-Disposition: "ATTACHMENT"',
        "Content-Disposition: form-data",
        'Content-Disposition: inline; filename="a.txt"',
        "Content-Disposition attachment",
        "Content-Disposition: filename=a.txt",
        "Content-Disposition: inline; filename*=utf-8''%C3%A4.txt",
        "Content-Disposition: inline;\n filename*0*=utf-8''%C3%A4;\n filename*1=.txt",
        "Content-Disposition: inline\nContent-Disposition: attachment",
        "Content-Type: text/plain; NAME = a.txt",
        'Content-Type: text/html name="=?utf-8?Q?a.html?="',
        "Content-Description: salaries.txt",
        "Content-Type: text/csv",
        "Content-Type: message/rfc822",
        "Content-Type: message/global",
        "Content-Type: text/rfc822-headers",
        "Content-Type: application/ms-tnef",
        "Content-Type: multipart/mixed; boundary=c\nContent-Disposition: attachment",
        "Content-Transfer-Encoding: x-uuencode",
    ],
)
def test_a_part_that_is_a_file_is_left_out(headers: str) -> None:
    attachment = make_part(headers, "Subject: secret\n\nsecret")

    assert read(make_mail_of(make_multipart("mixed", SHOWN, attachment))) == Result([TEXT], {ATTACHED: 1})
    assert read(make_mail_of(attachment)) == Result(["Ferry"], {ATTACHED: 1})


def test_a_file_name_on_a_broken_line_still_marks_a_file() -> None:
    attachment = make_part("Content-Disposition: inline;\nfilename=a.txt", "secret")

    assert read(make_mail_of(make_multipart("mixed", SHOWN, attachment))).texts == [TEXT]


@pytest.mark.parametrize(
    "content",
    [
        make_multipart("related", SHOWN, SECRET),
        make_multipart("related", SECRET, b"Content-ID: <root>\n" + SHOWN, parameters='; start="<root>"'),
        make_multipart("signed", SHOWN, SECRET),
        make_multipart("report", SHOWN, SECRET),
        make_multipart("digest", SHOWN, make_part("", "Subject: secret\n\nsecret")),
        make_multipart("mixed", SHOWN, make_multipart("encrypted", SECRET)),
        make_multipart("alternative", SHOWN, make_part("Content-Type: text/html; name=a.html", "secret")),
        make_part("", f"{BODY}\n\n--- Below this line is a copy of the message.\n\nBcc: secret\n\nsecret"),
    ],
)
def test_only_the_body_of_a_composite_mail_is_read(content: bytes) -> None:
    assert read(make_mail_of(content)) == Result([TEXT], {ATTACHED: 1})


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
@pytest.mark.parametrize("kind", INLINE_FILES)
def test_a_file_within_the_text_is_left_out(kind: str, line_end: bytes) -> None:
    mail = make_mail("Content-Type: text/plain; charset=utf-8", b"See this.\n" + INLINE_FILES[kind] + b"\nThat is all.")

    assert read(mail.replace(b"\n", line_end)) == Result(["Ferry\n\nSee this.\nThat is all."], {ATTACHED: 1})


def test_a_file_that_spans_several_blocks_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body, "BLOCK_BYTES", 200)
    monkeypatch.setattr(transfer, "BLOCK_BYTES", 200)
    mail = make_mail(body=b"begin 644 a.txt\n" + UUENCODED_LINE * 50 + b"`\nend\n" + BODY.encode())

    assert read(mail) == Result([TEXT], {ATTACHED: 1})


def test_signed_text_is_read_without_its_signature() -> None:
    signature = "-----BEGIN PGP SIGNATURE-----\n\nc2VjcmV0\n-----END PGP SIGNATURE-----"
    mail = make_mail(body=f"-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n{BODY}\n- -- \nAnn\n{signature}")

    assert read(mail) == Result([f"{TEXT}\n-- \nAnn"], {ATTACHED: 1})


def test_a_pgp_message_in_html_is_left_out() -> None:
    html = f"<p>{BODY}<pre>{INLINE_FILES['PGP'].decode()}</pre>"

    assert read(make_mail("Content-Type: text/html", html)) == Result([TEXT], {ATTACHED: 1})


@pytest.mark.parametrize(
    "text",
    [
        "begin 600 metres north\nof the pier, and walk to its\nend",
        "-----BEGIN FORWARDED MESSAGE-----\nHello",
        "MA" * 30,
    ],
)
def test_text_that_resembles_a_file_stays(text: str) -> None:
    assert read(make_mail(body=text)) == Result([f"Ferry\n\n{text}"])


def test_a_logo_and_a_signature_are_not_counted_as_attachments() -> None:
    html = make_part("Content-Type: text/html", f"<p>{BODY}<img src=cid:logo>")
    logo = make_part("Content-Type: image/png; name=logo.png\nContent-ID: <logo>", "AAAA")
    signature = make_part("Content-Type: application/pkcs7-signature; name=smime.p7s", "AAAA")
    mail = make_mail_of(make_multipart("signed", make_multipart("related", html, logo), signature))

    assert read(mail) == Result([TEXT])
