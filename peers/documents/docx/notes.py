"""Numbers footnotes and endnotes, and remembers which of them the visible text refers to."""

from collections import Counter

from peers.documents.docx.elements import Element, integer, is_on
from peers.documents.number_formats import format_number
from peers.documents.remarks import Remark

_DEFAULT_FORMATS = {"footnote": "decimal", "endnote": "lowerRoman"}


class Notes:
    """The footnotes or the endnotes. Numbers run through the document, so that each mark names one note."""

    def __init__(self, kind: str, settings: Element | None, counts: Counter[Remark]) -> None:
        """`kind` is "footnote" or "endnote", and `settings` the document's properties for that kind."""
        self.marks: dict[int | None, str] = {}
        """The mark of each visible note by its id, in the order of the text."""
        self._counts = counts
        self._format = (settings.value("numFmt") if settings else None) or _DEFAULT_FORMATS[kind]
        self._next_number = (integer(settings.value("numStart")) if settings else None) or 1

    def refer(self, reference: Element) -> tuple[int | None, str]:
        """Count a reference, and return its note's id and its mark. An author's own mark follows as ordinary text."""
        note_id = integer(reference.attributes.get("id"))
        if is_on(reference.attributes.get("customMarkFollows")):
            return note_id, ""
        number = format_number(self._next_number, self._format, self._counts)
        self._next_number += 1
        return note_id, f"[{number}]"
