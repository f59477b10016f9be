"""Writes mail in each language's older encoding with Python's `email`, since neither LibreOffice nor Chromium does."""

import base64
import binascii
from email.message import Message
from email.mime.message import MIMEMessage
from email.mime.multipart import MIMEMultipart
from email.mime.nonmultipart import MIMENonMultipart

from tests.lab.documents.content import Document
from tests.lab.documents.languages import Language
from tests.lab.documents.planting import Secrets

_STUB = "Please use a program that shows HTML."
_FLOWED_LINE_LENGTH = 36
SEPARATOR = b"From clerk@example.org Wed Jan  1 00:00:00 2020\n"
_DISCARDING_HEADERS = {
    "deleted in Thunderbird": ("X-Mozilla-Status", "0009"),
    "deleted on an IMAP server": ("X-Mozilla-Status2", "00200000"),
    "deleted in mutt": ("X-Status", "AD"),
    "in Gmail's bin": ("X-Gmail-Labels", "Opened,Trash"),
    "in Gmail's spam": ("X-Gmail-Labels", "Spam,Unread"),
    "spam by its flag": ("X-Spam-Flag", "YES"),
    "spam by its status": ("X-Spam-Status", "Yes, score=9.1 required=5.0"),
}


def html_mail(document: Document, html: str, secrets: Secrets | None) -> bytes:
    """Return a mail that shows a page, and whose plain alternative is only a stub."""
    language = document.language
    stub = _STUB if secrets is None else secrets.plant("plain alternative that is not shown", f"{_STUB} SECRET")
    alternatives = [_part(stub, language), _part(html, language, "html")]
    body = MIMEMultipart("alternative", "=_alternative", alternatives)
    return _mail(body, document, secrets).as_bytes()


def plain_text(document: Document) -> str:
    """Return the document's text in characters that its encoding has."""
    return document.visible_text().replace("µg", "mg")


def mailbox(document: Document, secrets: Secrets | None) -> bytes:
    """Return an mbox with the document as one mail of flowed plain text, between discarded mail if it has secrets."""
    language = document.language
    text = _flowed(plain_text(document))
    if secrets is not None:
        # The secret is the file's name, because its content would be learnt in encoded form.
        content = binascii.b2a_uu(b"Salaries of the year").decode()
        text += secrets.plant("uuencoded file", f"\n\nbegin 644 SECRET.txt\n{content}`\nend\n")
    body = _part(text, language, format="flowed", delsp="yes")
    mails = [_mail(body, document, secrets)]

    if secrets is not None:
        for index, (way, (header, value)) in enumerate(_DISCARDING_HEADERS.items()):
            discarded = _mail(_part(secrets.plant(way), language), document, None)
            discarded[header] = value
            mails.insert(len(mails) * (index % 2), discarded)
    return b"".join(SEPARATOR + mail.as_bytes() + b"\n" for mail in mails)


def _flowed(text: str) -> str:
    """Break lines as RFC 3676 does with DelSp=yes: anywhere, with an added space that the reader removes."""
    lines = []
    for line in text.splitlines():
        paragraph = line.rstrip()
        starts = range(0, len(paragraph), _FLOWED_LINE_LENGTH)
        pieces = [paragraph[start : start + _FLOWED_LINE_LENGTH] for start in starts]
        stuffed = [f" {piece}" if piece.startswith(" ") else piece for piece in pieces]
        lines.append(" \n".join(stuffed))
    return "\n".join(lines)


def _part(text: str, language: Language, subtype: str = "plain", **parameters: str) -> Message:
    part = MIMENonMultipart("text", subtype, charset=language.charset, **parameters)
    data = text.encode(language.codec, "xmlcharrefreplace" if subtype == "html" else "strict")
    if subtype == "html":
        part["Content-Transfer-Encoding"] = "base64"
        part.set_payload(base64.encodebytes(data).decode())
    else:
        part["Content-Transfer-Encoding"] = "quoted-printable"
        part.set_payload(binascii.b2a_qp(data).decode())
    return part


def _mail(body: Message, document: Document, secrets: Secrets | None) -> Message:
    language = document.language
    mail = body
    if secrets is not None:
        mail = MIMEMultipart("mixed", "=_mixed", [body, *_attachments(language, secrets)])
        mail.preamble = secrets.plant("before the first part")
        mail.epilogue = secrets.plant("after the last part")
        mail["Bcc"] = secrets.plant("blind copy", "SECRET@example.org")
    subject = base64.b64encode(document.subject.encode(language.codec)).decode()
    mail["From"] = "clerk@example.org"
    mail["To"] = "archive@example.org"
    mail["Subject"] = f"=?{language.charset}?B?{subject}?="
    return mail


def _attachments(language: Language, secrets: Secrets) -> list[Message]:
    attached = _part(secrets.plant("attachment"), language)
    attached.add_header("Content-Disposition", "ATTACHMENT")
    inline = _part(secrets.plant("attachment marked inline"), language)
    inline.add_header("Content-Disposition", "inline", filename="salaries.txt")
    encoded_name = _part(secrets.plant("attachment with an encoded name"), language, "html")
    encoded_name.add_header("Content-Disposition", "inline", filename=("utf-8", "", "Gehälter.html"))
    only_named = _part(secrets.plant("attachment with only a name"), language, name="salaries.txt")
    forwarded = _part(secrets.plant("attached mail"), language)
    forwarded["Subject"] = secrets.plant("subject of an attached mail")
    return [attached, inline, encoded_name, only_named, MIMEMessage(forwarded)]
