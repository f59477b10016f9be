"""Reads other office formats: LibreOffice converts each to the format whose reader best sees what is hidden in it.

Text becomes DOCX. A presentation becomes PDF, which lacks its notes and hidden slides, and a spreadsheet becomes HTML,
which lacks its hidden sheets, rows and columns. Each file is also saved as *flat* OpenDocument, a single XML file, in
which links and hidden sections look the same whatever the original format was.

This runs in a parser process that reads only such files, and whose temporary folder its parent removes.
"""

import copy
import re
import shutil
import tempfile
import zipfile
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]

from peers.documents.archive import Archive
from peers.documents.limits import RefusedError
from peers.documents.remarks import NO_PROSE, Remark
from swarm.platform import libreoffice
from swarm.sandbox.converter import confine_converter
from swarm.sovereignty.files.formats import FileKind, missing_converter
from swarm.text.prose import is_prose

LINKED = Remark("links to other files are not followed", "to keep their content, break the links and save the file")
_CONDITIONAL = Remark("passages that a condition may hide are left out", "to keep the visible ones, save it as PDF")
_OFF_SLIDE = Remark("slides with covered or invisible text, which is left out", is_routine=True)
_ZIP_SIGNATURE = b"PK\x03\x04"
_SIGNATURES = (_ZIP_SIGNATURE, b"\xd0\xcf\x11\xe0", b"{\\rtf", b"\xffWPC")
_NAMESPACES = {
    "text": "urn:oasis:names:tc:opendocument:xmlns:text:1.0",
    "draw": "urn:oasis:names:tc:opendocument:xmlns:drawing:1.0",
}
_LINKS = ("section-source", "table-source", "cell-range-source", "dde-source", "dde-connection-decl")
_MAY_BE_LINKS = ("image", "object", "object-ole", "floating-frame")
_ADDRESS = "{http://www.w3.org/1999/xlink}href"
_WORD_LINK = re.compile(r"\s*(INCLUDETEXT|LINK|DDE|DDEAUTO)\s", re.IGNORECASE)
_HIDDEN = '//text:section[@text:display = "none"] | //draw:*[@*[local-name() = "display"][. = "none" or . = "printer"]]'
"""What LibreOffice does not show, but would reveal in a DOCX."""
_MAY_BE_HIDDEN = """
    //text:section[@text:display = "condition"] | //text:hidden-text
    | //text:hidden-paragraph/ancestor::*[self::text:p or self::text:h][1]
"""
"""The same, depending on a condition, which LibreOffice evaluates only when it lays out the pages."""
_SLIDE_PART = re.compile(r"ppt/slide(s|Layouts|Masters)/[^/]+\.xml")
_HIDDEN_SHAPES = '//*[local-name() = "cNvPr"][@hidden = "1" or @hidden = "true"]/../..'


def office_text(file: BinaryIO, kind: FileKind, counts: Counter[Remark]) -> str:
    """Return the text that a reader of the file sees. Raises RefusedError, or any error if it is damaged."""
    if cause := missing_converter(kind):
        raise RefusedError(cause)
    beginning = file.read(4096)
    # LibreOffice would take anything else for plain text or HTML, and show what that hides.
    if not beginning.startswith(_SIGNATURES) and b"<office:document" not in beginning:
        raise RefusedError(f"it is damaged, or not {kind}: correct its ending, or move it out of the folder")

    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "document")
        with source.open("wb") as stored:
            stored.write(beginning)
            shutil.copyfileobj(file, stored)
        readers = {FileKind.OFFICE_TEXT: _read_text, FileKind.SLIDES: _read_slides, FileKind.SHEETS: _read_sheets}
        try:
            return readers[kind](source, counts)
        except libreoffice.ConversionError as error:
            cause = str(error) or f"it is encrypted, damaged, or not {kind}"
            raise RefusedError(f"{cause}: save a copy without protection, or move it out of the folder") from None


@cache
def _converter() -> libreoffice.Converter:
    """Confine this process, and start LibreOffice."""
    program = libreoffice.find_program()
    assert program is not None
    scratch = Path(tempfile.gettempdir())
    try:
        confine_converter(Path(__file__).parent, scratch)
        return libreoffice.start_converter(program, scratch)
    except OSError:
        raise RefusedError("LibreOffice does not start: install it again, or save the file as PDF") from None


def _read_text(source: Path, counts: Counter[Remark]) -> str:
    from peers.documents.docx import docx_text

    _converter().convert(source, [".fodt", ".docx"])
    flat = source.with_suffix(".fodt")
    tree = etree.parse(flat, etree.XMLParser(huge_tree=True, resolve_entities=False))
    counts[LINKED] += sum(map(_is_link, tree.iter(etree.Element)))
    conditional = tree.xpath(_MAY_BE_HIDDEN, namespaces=_NAMESPACES)
    counts[_CONDITIONAL] += len(conditional)
    hidden = tree.xpath(_HIDDEN, namespaces=_NAMESPACES) + conditional
    if hidden:
        for element in hidden:
            element.clear(keep_tail=True)
        source = source.with_name("visible.fodt")
        tree.write(source, encoding="utf-8", xml_declaration=True)
        _converter().convert(source, [".docx"])
    with source.with_suffix(".docx").open("rb") as converted:
        return docx_text(converted, counts)


def _read_slides(source: Path, counts: Counter[Remark]) -> str:
    from peers.documents.pdf import pdf_text, remarks

    source = _without_hidden_shapes(source)
    _converter().convert(source, [".fodp", ".pdf"])
    counts[LINKED] += sum(map(_is_link, _stream(source.with_suffix(".fodp"))))
    with source.with_suffix(".pdf").open("rb") as converted:
        text = pdf_text(converted, counts)
    # Many slides have only a picture, or text that runs over their edge or waits under a box for its animation.
    del counts[remarks.NO_TEXT]
    counts[_OFF_SLIDE] += counts.pop(remarks.HIDDEN, 0)
    return text


def _without_hidden_shapes(source: Path) -> Path:
    """Return a presentation without the shapes that a PPTX marks as hidden. LibreOffice shows titles all the same."""
    with source.open("rb") as file:
        if file.read(len(_ZIP_SIGNATURE)) != _ZIP_SIGNATURE:
            return source
        file.seek(0)
        archive = Archive(file)
        visible = source.with_name("visible")
        with zipfile.ZipFile(source) as original, zipfile.ZipFile(visible, "w") as result:
            for entry in original.infolist():
                with original.open(entry) as part, result.open(copy.copy(entry), "w") as copied_part:
                    if _SLIDE_PART.fullmatch(entry.filename):
                        copied_part.write(_visible_slide(archive.read(entry.filename)))
                    else:
                        shutil.copyfileobj(part, copied_part)
    return visible


def _visible_slide(markup: bytes) -> bytes:
    slide = etree.fromstring(markup, etree.XMLParser(resolve_entities=False))
    for shape in slide.xpath(_HIDDEN_SHAPES):
        shape.getparent().remove(shape)
    return etree.tostring(slide)


def _read_sheets(source: Path, counts: Counter[Remark]) -> str:
    from peers.documents.html.parsing import parse_html
    from peers.documents.html.reader import DocumentReader

    _converter().convert(source, [".fods"])
    flat = source.with_suffix(".fods")
    cells = (element for element in _stream(flat) if etree.QName(element).localname == "table-cell")
    if not is_prose(" ".join(cell.xpath("text:p//text()", namespaces=_NAMESPACES)) for cell in cells):
        counts[NO_PROSE] += 1
        return ""

    counts[LINKED] += sum(map(_is_link, _stream(flat)))
    _converter().convert(source, [".html"])
    page = parse_html(source.with_suffix(".html").read_text(encoding="utf-8", errors="replace"))
    return DocumentReader(counts).read(page)


def _stream(flat: Path) -> Iterator[Any]:
    """Yield the elements of a flat file, without keeping its rows and pictures in memory."""
    for _, element in etree.iterparse(str(flat), huge_tree=True, resolve_entities=False):
        yield element
        if etree.QName(element).localname in ("table-row", "binary-data"):
            element.clear()


def _is_link(element: Any) -> bool:
    """Return whether an element shows the content of another file. What is embedded has no address in a flat file."""
    name = etree.QName(element).localname
    if name == "param":  # holds the code of one of Word's fields
        return any(map(_WORD_LINK.match, element.attrib.values()))
    return name in _LINKS or (name in _MAY_BE_LINKS and bool(element.get(_ADDRESS)))
