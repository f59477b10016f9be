"""Writes MathML on one line, in the notation that all formats share."""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

import re
from collections.abc import Mapping
from typing import NamedTuple

from peers.documents.notation import fraction, operand, subscript, superscript

STRUCTURES = frozenset(
    """
    math menclose merror mfenced mfrac mlabeledtr mmultiscripts mover mpadded mroot mrow msqrt mstyle msub msubsup msup
    mtable mtd mtr munder munderover semantics maction
    """.split()
)
"""The elements whose children are terms. All others hold text."""

_SCRIPTED = ("msub", "msup", "msubsup", "munder", "mover", "munderover", "mmultiscripts", "msqrt", "mroot")
_ACCENTS = {
    **dict.fromkeys("^ˆ", "\u0302"),  # noqa: RUF001
    **dict.fromkeys("~˜", "\u0303"),  # noqa: RUF001
    **dict.fromkeys("¯‾ˉ―", "\u0305"),
    **dict.fromkeys("→\u20d7", "\u20d7"),
    "˙": "\u0307",
    "¨": "\u0308",
}
_INVISIBLE_OPERATORS = str.maketrans({"\u2061": " ", "\u2062": "", "\u2063": ",", "\u2064": " "})
_MAX_FENCE_CHARACTERS = 4


class Term(NamedTuple):
    """A child of a structure: its element's name and its text."""

    name: str
    text: str


def structure_text(name: str, attributes: Mapping[str, str], terms: list[Term]) -> str:
    """Return the text of one of `STRUCTURES`."""
    texts = [term.text for term in terms]
    if not any(texts):
        return ""
    match name, texts:
        case "mfrac", [above, below] if re.fullmatch(r"0+(\.0*)?[a-z%]*", attributes.get("linethickness", "")):
            return f"{above}; {below}"  # as in a binomial coefficient
        case "mfrac", [numerator, _]:
            return fraction(numerator, _factor(terms[1]))
        case "mover", [_, accent] if accent in _ACCENTS:
            return _factor(terms[0]) + _ACCENTS[accent]
        case "msup" | "mover", [_, upper]:
            return _factor(terms[0]) + superscript(upper)
        case "msub" | "munder", [_, lower]:
            return _factor(terms[0]) + subscript(lower)
        case "msubsup" | "munderover", [_, lower, upper]:
            return _factor(terms[0]) + subscript(lower) + superscript(upper)
        case "mmultiscripts", _:
            return _with_multiple_scripts(terms)
        case "msqrt", _:
            return "√" + _factor(terms[0] if len(terms) == 1 else Term("mrow", _row(terms)))
        case "mroot", [_, degree]:
            return _factor(terms[0]) + superscript(fraction("1", degree))
        case "mfenced", _:
            opening = attributes.get("open", "(")[:_MAX_FENCE_CHARACTERS]
            closing = attributes.get("close", ")")[:_MAX_FENCE_CHARACTERS]
            return opening + attributes.get("separators", ",").strip()[:1].join(texts) + closing
        case "mtable", _:
            return "; ".join(filter(None, texts))
        case "mtr" | "mlabeledtr", _:
            return ", ".join(filter(None, texts))
        case _:
            return _row(terms)


def _factor(term: Term) -> str:
    """Return a term in brackets unless it is one factor. Neighbouring letters of a row are a product."""
    if not term.text:
        return ""
    is_product = term.name in STRUCTURES and len(term.text) > 1 and term.text.isalpha()
    return f"({term.text})" if is_product else operand(term.text)


def _with_multiple_scripts(terms: list[Term]) -> str:
    """Write a base that is followed by pairs of a lower and an upper script. `mprescripts` begins those before it."""
    names = [term.name for term in terms]
    split_at = names.index("mprescripts") if "mprescripts" in names else len(terms)

    def scripts(pairs: list[Term]) -> str:
        return "".join(superscript(term.text) if n % 2 else subscript(term.text) for n, term in enumerate(pairs))

    return f"{scripts(terms[split_at + 1 :])} {_factor(terms[0])}{scripts(terms[1:split_at])}".strip()


def _row(terms: list[Term]) -> str:
    """Join terms so that none runs into its neighbour: 2 and 1/2 must not become 21/2."""
    visible = [term._replace(text=term.text.translate(_INVISIBLE_OPERATORS)) for term in terms]
    visible = [Term("mspace", " ") if term.name == "mspace" else term for term in visible]
    visible = [term for term in visible if term.text]

    texts: list[str] = []
    for index, (name, text) in enumerate(visible):
        previous = visible[index - 1] if index else Term("", "")
        before = texts[-1][-1] if texts else ""
        after = visible[index + 1].text[0] if index + 1 < len(visible) else ""
        if name == "mfrac":
            is_mixed_number = before.isdigit() and text.replace("/", "").isdigit() and not after.isalnum()
            if is_mixed_number:
                text = f" {text}"
            elif before.isalnum() or after.isalnum() or before in (")", "/", "÷") or after in ("(", "√"):
                text = f"({text})"
        elif before.isalnum() and text[0].isalnum():
            has_word = _is_word(previous) or _is_word(visible[index])
            if has_word or previous.name in _SCRIPTED or (before.isdigit() and text[0].isdigit()):
                text = f" {text}"
        texts.append(text)
    return "".join(texts).strip()


def _is_word(term: Term) -> bool:
    return term.name == "mtext" or (term.name in ("mi", "mo") and len(term.text) > 1)
