"""Makes small PDF, DOCX, EPUB and mail files, following the specifications of those formats."""

import io
import zipfile
from email.message import EmailMessage

from pypdf import PdfWriter
from pypdf.generic import DecodedStreamObject, DictionaryObject, NameObject

_RELATIONSHIPS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
_WORD_NAMESPACE = 'xmlns="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'
_HELVETICA = {"/Type": "/Font", "/Subtype": "/Type1", "/BaseFont": "/Helvetica", "/Encoding": "/WinAnsiEncoding"}
SCANNED_PAGE = b"q 500 0 0 700 0 0 cm BI /W 1 /H 1 /CS /G /BPC 8 ID \x80 EI Q"
"""The PDF operators of a page that shows one image and no text."""


def make_pdf(*pages: str | bytes, password: str | None = None) -> bytes:
    """Return a PDF. Each page is given as its text, or as the bytes of its drawing operators.

    A page has the size of A4, but is wider if a line would otherwise run off it, and so be hidden.
    """
    writer = PdfWriter()
    font = DictionaryObject({NameObject(key): NameObject(value) for key, value in _HELVETICA.items()})
    for content in pages:
        stream = DecodedStreamObject()
        stream.set_data(_draw_text(content) if isinstance(content, str) else content)
        longest_line = max(map(len, content.split("\n"))) if isinstance(content, str) else 0
        page = writer.add_blank_page(width=max(595, 100 + 8 * longest_line), height=842)
        fonts = DictionaryObject({NameObject("/F"): font})
        page[NameObject("/Resources")] = DictionaryObject({NameObject("/Font"): fonts})
        page.replace_contents(stream.flate_encode())
    if password is not None:
        writer.encrypt(password, "the owner's", algorithm="AES-128")

    file = io.BytesIO()
    writer.write(file)
    return file.getvalue()


def _draw_text(text: str) -> bytes:
    """Return the PDF operators that print a text, line by line, from the top of a page."""
    lines = "".join(f"({line}) Tj T* " for line in text.splitlines())
    return f"BT /F 10 Tf 12 TL 50 800 Td {lines}ET".encode("cp1252")


def make_zip(parts: dict[str, str]) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name, text in parts.items():
            archive.writestr(zipfile.ZipInfo(name), text, zipfile.ZIP_DEFLATED)
    return file.getvalue()


def docx_paragraph(text: str) -> str:
    return f"<p><r><t>{text}</t></r></p>"


def make_docx(body: str, notes: str = "", doctype: str = "") -> bytes:
    """Return a Word document whose body and footnotes are given as XML."""
    relationship = f'<Relationships><Relationship Type="{_RELATIONSHIPS}/{{}}" Target="{{}}"/></Relationships>'
    parts = {
        "_rels/.rels": relationship.format("officeDocument", "/word/document2.xml"),
        "word/_rels/document2.xml.rels": relationship.format("footnotes", "footnotes.xml"),
        "word/footnotes.xml": f"<footnotes {_WORD_NAMESPACE}>{notes}</footnotes>",
        "word/document2.xml": f"{doctype}<document {_WORD_NAMESPACE}><body>{body}</body></document>",
    }
    return make_zip(parts)


def make_epub(*chapters: str, encrypted: str = "font.otf", times: int = 1) -> bytes:
    """Return an EPUB whose chapters' file names sort in the reverse of the reading order.

    Args:
        chapters: The HTML of each chapter's body.
        encrypted: The one file that the book declares as encrypted.
        times: How often the reading order lists every chapter.
    """
    numbers = range(len(chapters), 0, -1)
    items = "".join(f'<item id="c{n}" href="c%20{n}.xhtml" media-type="application/xhtml+xml"/>' for n in numbers)
    spine = "".join(f'<itemref idref="c{n}"/>' for n in numbers) * times
    page = '<?xml version="1.0"?><html><head><title>Book</title><script src="a.js"/></head><body>{}</body></html>'
    parts = {
        "META-INF/container.xml": '<container><rootfile full-path="book/all.opf"/></container>',
        "META-INF/encryption.xml": f'<encryption><CipherReference URI="book/{encrypted}"/></encryption>',
        "book/all.opf": f"<package><manifest>{items}</manifest><spine>{spine}</spine></package>",
    }
    for number, chapter in zip(numbers, chapters, strict=True):
        parts[f"book/c {number}.xhtml"] = page.format(chapter)
    return make_zip(parts)


def make_mail(subject: str, body: str) -> bytes:
    """Return a mail that has its body both as plain text and as HTML, and an attachment."""
    message = EmailMessage()
    message["From"] = "clerk@example.org"
    message["Subject"] = subject
    message.set_content(body, charset="iso-8859-1", cte="quoted-printable")
    message.add_alternative(f"<p>{body}</p>", subtype="html")
    message.set_boundary("inner")
    message.add_attachment(bytes(range(256)), maintype="image", subtype="png", filename="seal.png")
    message.set_boundary("outer")
    return message.as_bytes()


def make_mbox(*mails: bytes) -> bytes:
    """Return a mailbox. A line that begins with "From " starts a mail there, so such lines in a mail are escaped."""
    separator = b"From - Mon May  4 10:00:00 2020\n"
    return b"".join(separator + mail.replace(b"\nFrom ", b"\n>From ") + b"\n" for mail in mails)
