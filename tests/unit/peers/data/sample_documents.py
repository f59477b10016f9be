"""Small PDF, DOCX, EPUB and mail files, written from their specifications."""

import io
import zipfile
from email.message import EmailMessage
from pathlib import Path

from pypdf import PdfWriter
from pypdf.generic import DecodedStreamObject, DictionaryObject, NameObject

_RELATED = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
_WORD = 'xmlns="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'
SCAN = b"q 500 0 0 700 0 0 cm BI /W 1 /H 1 /CS /G /BPC 8 ID \x80 EI Q"


def make_pdf(*pages: str | bytes, password: str | None = None) -> bytes:
    """A page is its text, or its operators."""
    writer = PdfWriter()
    out = io.BytesIO()
    named = {"/Type": "/Font", "/Subtype": "/Type1", "/BaseFont": "/Helvetica", "/Encoding": "/WinAnsiEncoding"}
    fonts = {NameObject("/F"): DictionaryObject({NameObject(key): NameObject(name) for key, name in named.items()})}
    for content in pages:
        if isinstance(content, str):
            lines = "".join(f"({line}) Tj T* " for line in content.splitlines())
            content = f"BT /F 10 Tf 12 TL 50 800 Td {lines}ET".encode("cp1252")
        page = writer.add_blank_page(595, 842)
        stream = DecodedStreamObject()
        stream.set_data(content)
        page[NameObject("/Resources")] = DictionaryObject({NameObject("/Font"): DictionaryObject(fonts)})
        page.replace_contents(stream.flate_encode())
    if password is not None:
        writer.encrypt(password, "the owner's", algorithm="AES-128")
    writer.write(out)
    return out.getvalue()


def make_zip(parts: dict[str, str]) -> bytes:
    with zipfile.ZipFile(out := io.BytesIO(), "w") as archive:
        for name, text in parts.items():
            archive.writestr(zipfile.ZipInfo(name), text, zipfile.ZIP_DEFLATED)
    return out.getvalue()


def docx_paragraph(text: str) -> str:
    return f"<p><r><t>{text}</t></r></p>"


def make_docx(body: str, notes: str = "", doctype: str = "") -> bytes:
    related = f'<Relationships><Relationship Type="{_RELATED}/{{}}" Target="{{}}"/></Relationships>'
    parts = {
        "_rels/.rels": related.format("officeDocument", "/word/document2.xml"),
        "word/_rels/document2.xml.rels": related.format("footnotes", "footnotes.xml"),
        "word/footnotes.xml": f"<footnotes {_WORD}>{notes}</footnotes>",
        "word/document2.xml": f"{doctype}<document {_WORD}><body>{body}</body></document>",
    }
    return make_zip(parts)


def make_epub(*chapters: str, encrypted: str = "font.otf", times: int = 1) -> bytes:
    """Makes an EPUB whose chapter names sort in the reverse of the reading order."""
    numbers = range(len(chapters), 0, -1)
    items = "".join(f'<item id="c{n}" href="c%20{n}.xhtml" media-type="application/xhtml+xml"/>' for n in numbers)
    spine = "".join(f'<itemref idref="c{n}"/>' for n in numbers) * times
    page = '<?xml version="1.0"?><html><head><title>Book</title><script src="a.js"/></head><body>{}</body></html>'
    parts = {
        "META-INF/container.xml": '<container><rootfile full-path="book/all.opf"/></container>',
        "META-INF/encryption.xml": f'<encryption><CipherReference URI="book/{encrypted}"/></encryption>',
        "book/all.opf": f"<package><manifest>{items}</manifest><spine>{spine}</spine></package>",
    }
    return make_zip(parts | {f"book/c {n}.xhtml": page.format(text) for n, text in zip(numbers, chapters, strict=True)})


def make_mail(subject: str, body: str) -> bytes:
    """Makes a mail that also has its body as HTML, and an attachment."""
    message = EmailMessage()
    message["From"], message["Subject"] = "clerk@example.org", subject
    message.set_content(body, charset="iso-8859-1", cte="quoted-printable")
    message.add_alternative(f"<p>{body}</p>", subtype="html")
    message.set_boundary("inner")
    message.add_attachment(bytes(range(256)), maintype="image", subtype="png", filename="seal.png")
    message.set_boundary("outer")
    return message.as_bytes()


def make_mbox(*mails: bytes) -> bytes:
    return b"".join(b"From - Mon May  4 10:00:00 2020\n" + e.replace(b"\nFrom ", b"\n>From ") + b"\n" for e in mails)


def label(folder: Path, **datasets: str) -> None:
    """Writes a policy. Each data set is given by its further keys."""
    common = 'label = "open"\nresidency = "DE"\nlicence = "CC0-1.0"\nlanguage = "de"'
    uses = {name: "evaluation" if name == "scored" else "shared-base" for name in datasets}
    tables = (f'[[dataset]]\nname = "{n}"\n{common}\nuses = ["{uses[n]}"]\n{keys}\n' for n, keys in datasets.items())
    (folder / "policy.toml").write_text("version = 2\n" + "".join(tables))
