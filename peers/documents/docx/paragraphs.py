"""Collects the visible pieces of paragraphs, and joins them into text."""

import re
from dataclasses import dataclass, field
from typing import NamedTuple

from peers.documents.docx.appearance import Script
from peers.documents.docx.notes import Notes
from peers.documents.notation import subscript, superscript, with_plain_fractions

_WHITE_SPACE = re.compile(r"[ \t\n]{2,}")


class NoteReference(NamedTuple):
    notes: Notes
    note_id: int | None
    mark: str


@dataclass
class Paragraph:
    """The visible content of a paragraph that is being read."""

    spans: list[tuple[Script, list[str]]] = field(default_factory=list[tuple[Script, list[str]]])
    """Word splits text into runs at random, so neighbouring pieces at the same height are gathered here."""
    text_boxes: list[str] = field(default_factory=list[str])
    """Their text follows the paragraph, so that it does not break a sentence."""
    references: list[NoteReference] = field(default_factory=list[NoteReference])
    is_covered: bool = False
    has_drawing_in_front: bool = False

    def add(self, text: str, script: Script = Script.NORMAL) -> None:
        if not text:
            return
        if script is Script.SLIGHTLY_LOWERED:
            script = Script.LOWERED if text.isdigit() and self._may_take_index() else Script.NORMAL
        if not self.spans or self.spans[-1][0] is not script:
            self.spans.append((script, []))
        self.spans[-1][1].append(text)

    def _may_take_index(self) -> bool:
        """Return whether the text so far ends with a letter, the slash of a fraction, or a part of an index."""
        if not self.spans:
            return False
        script, pieces = self.spans[-1]
        last = pieces[-1][-1]
        follows_numerator = pieces == ["/"] and len(self.spans) > 1 and self.spans[-2][0] is Script.RAISED
        return last.isalpha() or follows_numerator or script is Script.LOWERED

    def text(self) -> str:
        spans = [(script, "".join(pieces)) for script, pieces in self.spans]
        # A paragraph that is raised as a whole has nothing to be an exponent of.
        if sum(not text.isspace() for _, text in spans) <= 1:
            return "".join(text for _, text in spans)

        texts: list[str] = []
        follows_script = False
        for script, text in spans:
            before = texts[-1][-1] if texts else ""
            if script is Script.RAISED:
                text = superscript(text, before)
            elif script is Script.LOWERED:
                text = subscript(text)
            elif follows_script and before.isdigit() and text[0].isdigit():
                text = f" {text}"
            follows_script = script is not Script.NORMAL
            texts.append(text)
        return with_plain_fractions("".join(texts))


class Blocks:
    """The paragraphs and tables of the body, a cell, a note or a text box."""

    def __init__(self) -> None:
        self._texts: list[str] = []
        self._label = ""
        self._unfinished: list[str] = []
        self._text_boxes: list[str] = []

    def extend_paragraph(self, label: str, text: str, text_boxes: list[str]) -> None:
        """Add to the current paragraph. Several stored paragraphs form one if their marks are deleted or hidden."""
        self._label = self._label or label
        self._unfinished.append(text)
        self._text_boxes += text_boxes

    def end_paragraph(self) -> None:
        text = (self._label + "".join(self._unfinished)).replace("\xad", "")
        text = _WHITE_SPACE.sub(_widest_gap, text).strip()
        self._texts += filter(None, (text, *self._text_boxes))
        self._label = ""
        self._unfinished = []
        self._text_boxes = []

    def add_table(self, text: str) -> None:
        self.end_paragraph()
        if text:
            self._texts.append(text)

    def text(self) -> str:
        self.end_paragraph()
        return "\n\n".join(self._texts)


def _widest_gap(white_space: re.Match[str]) -> str:
    return next(gap for gap in "\n\t " if gap in white_space[0])
