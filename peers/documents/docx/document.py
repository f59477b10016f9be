"""Finds the parts of a DOCX, and reads its body and then its notes.

Headers and footers are not read, because they would repeat or break the text. Nor are comments, the document's
properties and the descriptions of pictures, which are not on the page.
"""

import posixpath
from collections import Counter
from collections.abc import Iterator
from typing import BinaryIO

from peers.documents.archive import Archive, resolve_link
from peers.documents.colours import WHITE
from peers.documents.docx import remarks
from peers.documents.docx.appearance import Surroundings
from peers.documents.docx.elements import Element, integer, is_on, parse
from peers.documents.docx.notes import Notes
from peers.documents.docx.numbering import Numbering
from peers.documents.docx.story import Definitions, Story
from peers.documents.docx.styles import Styles
from peers.documents.docx.theme import Theme
from peers.documents.remarks import Remark

_NOTE_KINDS = ("footnote", "endnote")
_USED_SETTINGS = ("clrSchemeMapping", "displayBackgroundShape", "footnotePr", "endnotePr")


def docx_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    """Return the text that a reader of a Word document sees. Raises RefusedError, or any error if it is damaged."""
    package = _Package(Archive(file))
    settings = {entry.name: entry.load() for entry in package.stream("settings") if entry.name in _USED_SETTINGS}
    theme = _read_theme(package, settings)
    styles = Styles(package.stream("styles"), theme)
    numbering = Numbering(package.stream("numbering"), styles, theme, counts)
    notes = {kind: Notes(kind, settings.get(f"{kind}Pr"), counts) for kind in _NOTE_KINDS}
    definitions = Definitions(theme, styles, numbering, notes)
    for font in package.stream("fontTable"):
        if any(entry.name.startswith("embed") for entry in font.load().children):
            counts[remarks.EMBEDDED_FONT] += 1

    document = package.main_part()
    if document.name != "document":
        raise ValueError("the archive is of another kind, such as a spreadsheet")
    page = Surroundings()
    texts: list[str] = []
    for element in document.stream():
        if element.name == "background":
            page = _coloured_page(element, theme, settings)
        elif element.name == "body":
            texts.append(Story(definitions, counts).read(element, page))
    for kind in _NOTE_KINDS:
        texts += _read_notes(package, kind, definitions, page, counts)
    return "\n\n".join(filter(None, texts))


class _Package:
    """The parts of a document. They may have any name, so they are found through the lists of relationships."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._main_name = self._related_parts("", "")["officeDocument"]
        self._names = self._related_parts(*posixpath.split(self._main_name))

    def main_part(self) -> Element:
        return parse(self._archive.chunks(self._main_name))

    def stream(self, kind: str) -> Iterator[Element]:
        """Yield the top elements of a part such as "styles", or none if the document lacks it."""
        name = self._names.get(kind)
        if name is not None and name in self._archive:
            yield from parse(self._archive.chunks(name)).stream()

    def _related_parts(self, folder: str, name: str) -> dict[str, str]:
        """Return the names of the parts that one part refers to, by their kind."""
        relationships = self._archive.listed(posixpath.join(folder, "_rels", f"{name}.rels"), "Relationship")
        return {
            relationship.get("Type", "").rpartition("/")[2]: resolve_link(folder, relationship.get("Target", ""))
            for relationship in relationships
            if relationship.get("TargetMode") != "External"
        }


def _read_theme(package: _Package, settings: dict[str, Element]) -> Theme:
    scheme: Element | None = None
    for element in package.stream("theme"):
        if element.name == "a:themeElements":
            scheme = element.load().find("a:clrScheme")
    roles = settings.get("clrSchemeMapping")
    return Theme(scheme, roles.attributes if roles else {})


def _coloured_page(background: Element, theme: Theme, settings: dict[str, Element]) -> Surroundings:
    colour = theme.text_colour(background.attributes, "color") or WHITE
    setting = settings.get("displayBackgroundShape")
    if setting is not None and is_on(setting.attributes.get("val", "1")):
        return Surroundings(backgrounds=(colour,))
    # Without that setting Word shows a white page, while other programs show the colour.
    return Surroundings(backgrounds=(colour, WHITE))


def _read_notes(
    package: _Package, kind: str, definitions: Definitions, page: Surroundings, counts: Counter[Remark]
) -> list[str]:
    """Return the notes that visible text refers to, in the order of the references."""
    marks = dict(definitions.notes[kind].marks)
    if not marks:
        return []
    texts = dict.fromkeys(marks, "")
    for note in package.stream(f"{kind}s"):
        note_id = integer(note.attributes.get("id"))
        if note.name == kind and note_id in marks:
            texts[note_id] = Story(definitions, counts, marks[note_id]).read(note, page)
    return list(texts.values())
