"""Chooses the parts of a mail that a mail program shows as its text."""

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from peers.documents.limits import RefusedError
from peers.documents.mail.inline_files import ATTACHED
from peers.documents.mail.parts import Part, split_multipart
from peers.documents.remarks import Remark

MAX_PARTS = 1000
MAX_DEPTH = 50
BROKEN_HEADERS = Remark("broken lines among the headers of mail are left out")

_TEXT_TYPES = ("text/plain", "text/html")
_TYPES_WITH_ONE_SHOWN_PART = ("multipart/related", "multipart/signed", "multipart/report")
"""Their other parts are pictures and frames, a signature, or a delivery status and the returned mail."""
_TYPES_WITHOUT_SHOWN_PARTS = ("multipart/encrypted", "multipart/appledouble")
_SIGNATURE_TYPES = ("application/pkcs7-signature", "application/x-pkcs7-signature", "application/pgp-signature")
_ENCODINGS_OF_FILES = re.compile("uu|binhex|yenc|zip")


class Body(NamedTuple):
    """The parts that make up a mail's text."""

    shown: list[Part]
    """Plain text and HTML, in order."""
    style_sheets: list[Part]
    """What the HTML may link to. A sheet has no text, but may hide some."""


@dataclass
class _Selection:
    """The parts with text that a part contributes, and the number of those that it has besides."""

    shown: list[Part] = field(default_factory=list[Part])
    attached: int = 0

    @property
    def has_html(self) -> bool:
        return any(part.media_type == "text/html" for part in self.shown)


class _Selector:
    """Walks the parts of one mail, within the limits on their number and depth. It never looks into an attachment."""

    def __init__(self) -> None:
        self._parts = 0
        self.broken_lines = 0
        self.style_sheets: list[Part] = []

    def select(self, part: Part, depth: int = 0) -> _Selection:
        self.broken_lines += part.headers.broken_lines
        is_file = part.is_attached or _ENCODINGS_OF_FILES.search(part.transfer_encoding)
        if is_file or part.media_type in _TYPES_WITHOUT_SHOWN_PARTS:
            return _Selection(attached=1)
        if part.media_type in _TEXT_TYPES:
            return _Selection() if part.is_blank else _Selection([part])
        if not part.media_type.startswith("multipart/"):
            return _Selection(attached=1)

        if depth >= MAX_DEPTH:
            raise RefusedError(f"its parts are nested more than {MAX_DEPTH} deep: save its text as .txt")
        children = self._split(part)
        if part.media_type == "multipart/alternative":
            return self._select_alternative(children, depth + 1)
        if part.media_type in _TYPES_WITH_ONE_SHOWN_PART:
            root = _find_root(part, children)
            selection = self.select(root, depth + 1)
            others = [child for child in children if child is not root]
            self.style_sheets += [child for child in others if child.media_type == "text/css"]
            selection.attached += sum(not _belongs_to_body(child) for child in others)
            return selection

        selection = _Selection()
        for child in children:
            of_child = self.select(child, depth + 1)
            selection.shown += of_child.shown
            selection.attached += of_child.attached
        return selection

    def _split(self, multipart: Part) -> list[Part]:
        children: list[Part] = []
        for child in split_multipart(multipart):
            self._parts += 1
            if self._parts > MAX_PARTS:
                raise RefusedError(f"it has more than {MAX_PARTS:,} parts: remove its attachments")
            children.append(child)
        return children

    def _select_alternative(self, children: list[Part], depth: int) -> _Selection:
        """Choose the last alternative that can be shown, and HTML before plain text.

        The choice never depends on the text that the HTML turns out to have. Senders derive the plain alternative from
        the HTML's source, so it may repeat what the HTML hides.
        """
        chosen = _Selection()
        misplaced_files = 0
        for child in children:
            candidate = self.select(child, depth)
            if not candidate.shown:
                # Another form of the text, such as an invitation's text/calendar, is not an attachment.
                is_other_form = child.media_type.startswith("text/") and not child.is_attached
                misplaced_files += 0 if is_other_form else candidate.attached
            elif candidate.has_html or not chosen.has_html:
                chosen = candidate
        chosen.attached += misplaced_files
        if not chosen.shown and not all(child.is_blank for child in children):
            chosen.attached = max(chosen.attached, 1)
        return chosen


def _belongs_to_body(part: Part) -> bool:
    """Return whether a part beside the body is its style sheet, its signature or a picture in it, such as a logo."""
    return part.media_type == "text/css" or part.media_type in _SIGNATURE_TYPES or part.media_type.startswith("image/")


def _find_root(multipart: Part, children: list[Part]) -> Part:
    """Return the part that the parameter `start` names, or else the first."""
    start = multipart.parameters.get("start", "").strip("<>").encode("latin-1")
    for child in children:
        if start and child.headers.first("content-id").strip(b"<>") == start:
            return child
    return children[0]


def select_body(mail: Part, counts: Counter[Remark]) -> Body:
    """Return the parts that make up a mail's body, and count the others.

    Raises:
        RefusedError: The mail is damaged, or has too many parts.
    """
    selector = _Selector()
    selection = selector.select(mail)
    if selection.attached:
        counts[ATTACHED] += selection.attached
    if selector.broken_lines:
        counts[BROKEN_HEADERS] += selector.broken_lines
    return Body(selection.shown, selector.style_sheets)
