"""Writes Word's equations (Office Math) on one line, such as "x=(-b±√(b^2-4ac))/(2a)"."""

from collections.abc import Callable
from typing import NamedTuple

from peers.documents.docx.elements import Element
from peers.documents.notation import fraction, operand, subscript, superscript

_DELETIONS = ("del", "moveFrom")
_OPEN_ENDED = frozenset(("m:sSup", "m:sSub", "m:sSubSup", "m:rad", "m:func", "m:nary", "m:limLow", "m:limUpp"))
"""Structures whose end is not marked, so that a letter after them would seem to be part of them."""
_NAMED = frozenset(("m:func", "m:sPre"))
_ROOT_SIGNS = {"": "√", "2": "√", "3": "∛", "4": "∜"}
_CIRCUMFLEX = "\u0302"
_OVERLINE = "\u0305"
_UNDERLINE = "\u0332"

_INVISIBLE_OPERATORS = str.maketrans("\u2061", " ", "\u200b\u2062\u2063\u2064")
"""The first of them stands between a function's name and its argument."""
_RING = "\u2218"
"""A raised ring is how equations write degrees."""


class _Term(NamedTuple):
    kind: str
    text: str


class EquationWriter:
    """Writes loaded equations. `run_text` returns the visible text of a run, since formatting can hide any part."""

    def __init__(self, run_text: Callable[[Element], str]) -> None:
        self._run_text = run_text

    def write(self, element: Element | None) -> str:
        """Return the text of an equation, or of an argument inside one."""
        if element is None:
            return ""
        terms: list[_Term] = []
        for child in element.children:
            text = self._term(child)
            if text:
                terms.append(_Term(child.name, text))
        return _joined(terms)

    def _term(self, element: Element) -> str:
        name = element.name
        if name in ("m:r", "r"):
            return self._run_text(element).translate(_INVISIBLE_OPERATORS)
        if name in _DELETIONS or name.endswith("Pr"):
            return ""
        if any(element.find(f"{name}Pr", "m:ctrlPr", deletion) for deletion in _DELETIONS):
            # The structure is deleted, but a tracked change may have kept some of its text.
            return self.write(element)
        match name:
            case "m:f":
                return self._fraction(element)
            case "m:sSup" | "m:sSub" | "m:sSubSup":
                base = self._argument(element, "m:e")
                return (operand(base) if base else "") + self._scripts(element)
            case "m:sPre":
                return self._scripts(element) + " " + self._argument(element, "m:e")
            case "m:limLow":
                return self._argument(element, "m:e") + subscript(self._argument(element, "m:lim"))
            case "m:limUpp":
                return self._argument(element, "m:e") + superscript(self._argument(element, "m:lim"))
            case "m:rad":
                return self._radical(element)
            case "m:nary":
                return self._large_operator(element)
            case "m:func":
                return self._function(element)
            case "m:d":
                return self._delimited(element)
            case "m:m":
                rows = [", ".join(self._arguments(row)) for row in element.find_all("m:mr")]
                return _unless_blank("[" + "; ".join(rows) + "]", "[,; ]")
            case "m:eqArr":
                # An ampersand only marks where the lines are aligned.
                return "; ".join(line.replace("&", "") for line in self._arguments(element) if line)
            case "m:acc":
                return self._accented(element, _character(element, "m:chr", _CIRCUMFLEX))
            case "m:bar":
                return self._accented(element, _OVERLINE if element.value("m:barPr", "m:pos") == "top" else _UNDERLINE)
            case "m:phant" if element.find("m:phantPr", "m:show") and not element.has_flag("m:phantPr", "m:show"):
                return ""
            case _:
                return self.write(element)

    def _argument(self, element: Element, name: str) -> str:
        return self.write(element.find(name)).strip()

    def _arguments(self, element: Element) -> list[str]:
        return [self.write(argument).strip() for argument in element.find_all("m:e")]

    def _scripts(self, element: Element) -> str:
        lower = "" if element.has_flag("m:naryPr", "m:subHide") else self._argument(element, "m:sub")
        upper = "" if element.has_flag("m:naryPr", "m:supHide") else self._argument(element, "m:sup")
        return subscript(lower) + ("°" if upper == _RING else superscript(upper))

    def _fraction(self, element: Element) -> str:
        numerator = self._argument(element, "m:num")
        denominator = self._argument(element, "m:den")
        if not numerator and not denominator:
            return ""
        if element.value("m:fPr", "m:type") == "noBar":  # as in a binomial coefficient
            return f"{numerator}; {denominator}"
        return fraction(numerator, _single_factor(denominator))

    def _radical(self, element: Element) -> str:
        radicand = self._argument(element, "m:e")
        degree = "" if element.has_flag("m:radPr", "m:degHide") else self._argument(element, "m:deg")
        if not radicand:
            return ""
        if degree in _ROOT_SIGNS:
            return _ROOT_SIGNS[degree] + _single_factor(radicand)
        return _single_factor(radicand) + superscript(fraction("1", degree))

    def _large_operator(self, element: Element) -> str:
        sign = _character(element, "m:chr", "∫")
        return _unless_blank(f"{sign}{self._scripts(element)} {self._argument(element, 'm:e')}", f"{sign} ")

    def _function(self, element: Element) -> str:
        name = self._argument(element, "m:fName")
        argument = self._argument(element, "m:e")
        if not argument:
            return name
        argument = operand(argument)
        return name + argument if argument.startswith("(") and name.isalpha() else f"{name} {argument}"

    def _delimited(self, element: Element) -> str:
        opening = _character(element, "m:begChr", "(")
        closing = _character(element, "m:endChr", ")")
        arguments = self._arguments(element)
        if not any(arguments):
            return ""
        content = _character(element, "m:sepChr", "|").join(arguments)
        if len(arguments) == 1 and element.find("m:e", "m:m") and content.startswith("[") and content.endswith("]"):
            content = content[1:-1]  # the matrix has brackets of its own
        return opening + content + closing

    def _accented(self, element: Element, accent: str) -> str:
        base = self._argument(element, "m:e")
        return _single_factor(base) + accent if base else ""


def _character(element: Element, name: str, default: str) -> str:
    """Return a sign among a structure's properties. An empty one is not drawn."""
    sign = element.value(f"{element.name}Pr", name)
    return default if sign is None else sign[:1]


def _single_factor(text: str) -> str:
    """Return text in brackets unless it is one factor. In an equation, neighbouring letters are a product."""
    return f"({text})" if len(text) > 1 and text.isalpha() else operand(text)


def _unless_blank(text: str, punctuation: str) -> str:
    """Return nothing for a structure whose whole content is hidden."""
    return text if text.strip(punctuation) else ""


def _joined(terms: list[_Term]) -> str:
    """Join terms so that none runs into its neighbour: 2 and 1/2 must not become 21/2."""
    texts: list[str] = []
    for index, (kind, text) in enumerate(terms):
        before = texts[-1][-1] if texts else ""
        after = terms[index + 1].text[0] if index + 1 < len(terms) else ""
        if kind == "m:f":
            is_mixed_number = before.isdigit() and text.replace("/", "").isdigit()
            if is_mixed_number and not after.isalnum():
                text = f" {text}"
            elif before.isalnum() or after.isalnum() or before in (")", "/", "÷") or after in ("(", "√"):
                text = f"({text})"
        elif before.isalnum() and (kind in _NAMED or (text[0].isalnum() and terms[index - 1].kind in _OPEN_ENDED)):
            text = f" {text}"
        texts.append(text)
    return "".join(texts)
