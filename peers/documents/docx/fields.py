"""Follows Word's fields, such as cross-references and form fields, so that results are read and codes are not.

A field is a sequence of marks in the text: begin, the code, separate, the result, end. Fields nest, and may span
paragraphs. A few kinds store no result, since Word draws them from their code.
"""

import re
from collections import Counter
from dataclasses import dataclass

from peers.documents.docx import remarks
from peers.documents.docx.characters import inserted_symbol
from peers.documents.docx.elements import MAX_DEPTH, Element, integer
from peers.documents.limits import RefusedError
from peers.documents.notation import fraction, subscript, superscript
from peers.documents.remarks import Remark

_MAX_CODE_CHARACTERS = 1000
"""Only the beginning of a code matters here. Programs for citations store whole records in theirs."""
_UNSHOWN_KINDS = frozenset(("ASK", "PRIVATE", "RD", "SET", "TA", "TC", "XE"))
"""Variables and entries for an index, whose results Word does not show."""
_AUTOMATIC_NUMBERS = frozenset(("AUTONUM", "AUTONUMLGL", "AUTONUMOUT", "LISTNUM"))
_SYMBOL_CODE = re.compile(r"0x([0-9a-f]{1,4})\b|(\d{1,5})\b", re.IGNORECASE)
_SYMBOL_FONT = re.compile(r'\\f\s*(?:"([^"]*)"|(\S+))')
_ARGUMENT = r"([^(),;\\]*)"
_RUBY = re.compile(rf"\\o(?:\\a\w)?\s*\(\\s\\up ?\d+\([^()]*\)[,;]{_ARGUMENT}\)\s*$", re.IGNORECASE)
_FRACTION = re.compile(rf"\\f\s*\({_ARGUMENT}[,;]{_ARGUMENT}\)", re.IGNORECASE)
_SCRIPT = re.compile(rf"\\s\s*\\(up|do) ?\d*\({_ARGUMENT}\)", re.IGNORECASE)


@dataclass
class _Field:
    form_value: str
    code: str = ""
    is_separated: bool = False
    is_drawn: bool = True
    hides_text: bool = True


class Fields:
    """The fields that are open at the current place in the text."""

    def __init__(self, counts: Counter[Remark]) -> None:
        self._counts = counts
        self._open: list[_Field] = []
        self._hiding_count = 0

    @property
    def hides_text(self) -> bool:
        """Whether text at this place belongs to a code, as the result of a field inside another's code does."""
        return self._hiding_count > 0

    def begin(self, form_data: Element | None) -> None:
        if len(self._open) >= MAX_DEPTH:
            raise RefusedError(f"its fields are nested more than {MAX_DEPTH:,} deep")
        self._open.append(_Field(_form_value(form_data) if form_data else ""))
        self._hiding_count += 1

    def add_code(self, code: str) -> None:
        if self._open and not self._open[-1].is_separated:
            field = self._open[-1]
            field.code += code[: _MAX_CODE_CHARACTERS - len(field.code)]

    def separate(self) -> None:
        if not self._open or self._open[-1].is_separated:
            return
        field = self._open[-1]
        field.is_separated = True
        kind, _ = _split_code(field.code)
        if kind not in _UNSHOWN_KINDS:
            field.hides_text = False
            self._hiding_count -= 1

    def draw_nothing(self) -> None:
        """Note that the innermost field is not drawn from its code, because it has a result or the code is hidden."""
        if self._open:
            self._open[-1].is_drawn = False

    def end(self, font: str) -> str:
        """Close the innermost field. Return what Word draws for it if it has no stored result."""
        if not self._open:
            return ""
        field = self._open.pop()
        self._hiding_count -= field.hides_text
        if not field.is_drawn or self.hides_text:
            return ""
        return field.form_value or self._drawn_text(field.code, font)

    def _drawn_text(self, code: str, font: str) -> str:
        kind, arguments = _split_code(code)
        if kind == "SYMBOL":
            return self._symbol(arguments, font)
        if kind == "EQ":
            return self._equation(arguments)
        if kind in ("MACROBUTTON", "GOTOBUTTON"):
            return arguments.partition(" ")[2]
        if kind in _AUTOMATIC_NUMBERS:
            self._counts[remarks.NUMBER_FIELD] += 1
        return ""

    def _symbol(self, arguments: str, font: str) -> str:
        code = _SYMBOL_CODE.match(arguments)
        hex_code = (code[1] or f"{int(code[2]):x}") if code else ""
        own_font = _SYMBOL_FONT.search(arguments)
        if own_font:
            font = own_font[1] or own_font[2] or ""
        return inserted_symbol(hex_code, font, self._counts)

    def _equation(self, arguments: str) -> str:
        """Return the simple kinds of Word's oldest equations. East Asian editions also write readings with them."""
        if ruby := _RUBY.search(arguments):
            return ruby[1]
        if parts := _FRACTION.fullmatch(arguments):
            return f"({fraction(parts[1], parts[2])})"
        if script := _SCRIPT.fullmatch(arguments):
            return superscript(script[2]) if script[1].lower() == "up" else subscript(script[2])
        self._counts[remarks.OBJECT] += 1
        return ""


def _split_code(code: str) -> tuple[str, str]:
    """Return the kind of a field, and the rest of its code."""
    kind, _, arguments = " ".join(code.split()).partition(" ")
    return kind.upper(), arguments


def _form_value(form_data: Element) -> str:
    """Return the state of a check box, or the chosen entry of a list. The other entries are not shown."""
    box = form_data.find("checkBox")
    if box is not None:
        is_checked = box.has_flag("checked" if box.find("checked") else "default")
        return "☒" if is_checked else "☐"
    choices = form_data.find("ddList")
    if choices is not None:
        entries = choices.find_all("listEntry")
        index = integer(choices.value("result") or choices.value("default")) or 0
        if 0 <= index < len(entries):
            return entries[index].attributes.get("val", "")
    return ""
