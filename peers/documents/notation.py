"""Writes in plain text what a document shows by position or by a symbol font, so that "10⁶" does not become "106".

All formats use the notation that is common in plain text: `10^6`, `x^(n+1)`, `H_2O` and `(a+b)/2`.
"""

# The tables hold Greek letters and signs that resemble Latin ones on purpose.
# ruff: noqa: RUF001

import re

_SIMPLE_SCRIPT = re.compile(r"[-+−–±]?(?:\d+(?:[.,]\d+)?|[^\W_]+)[-+−]?|[-+−∞]")
"""A number or a word, perhaps with a sign. It needs no brackets as an exponent or an index."""
_SIMPLE_OPERAND = re.compile(r"\d+(?:[.,]\d+)?|[^\W\d_]+|\S")
_MAX_SIMPLE_CHARACTERS = 40
_RAISED_SIGNS = frozenset("®™©℠°ºª*∗†‡§¶′″‴'’\"”,.⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻ⁿ")
"""These mean the same whether or not they are raised."""
_ORDINAL_ENDINGS = frozenset(("st", "nd", "rd", "th", "er", "re", "ère", "ème", "eme", "nde", "ste", "de"))
_RAISED_FRACTION = re.compile(r"(\d?)\^(\d+)[/\u2044]_(\d+)")
_CLOSING_BRACKETS = {"(": ")", "[": "]", "{": "}"}


def superscript(text: str, before: str = "") -> str:
    """Return raised text with its mark, such as "^6" or "^(n+1)". Pass all neighbouring raised characters at once.

    `before` is the preceding text, of which the last character is enough. It lets "1st" stay a word.
    """
    content = text.strip()
    is_ordinal = before[-1:].isdigit() and content in _ORDINAL_ENDINGS
    if is_ordinal or _RAISED_SIGNS.issuperset(content):
        return text
    return _marked("^", text)


def subscript(text: str) -> str:
    """Return lowered text with its mark, such as "_2" or "_(i,j)". Pass all neighbouring lowered characters at once."""
    return _marked("_", text)


def fraction(numerator: str, denominator: str) -> str:
    """Return a fraction on one line, such as "1/2" or "(a+b)/(2c)"."""
    return f"{operand(numerator)}/{operand(denominator)}"


def with_plain_fractions(text: str) -> str:
    """Rewrite the fractions that were set as a superscript, a slash and a subscript: "2^3/_4" becomes "2 3/4"."""
    return _RAISED_FRACTION.sub(_plain_fraction, text) if "^" in text else text


def _plain_fraction(raised_fraction: re.Match[str]) -> str:
    whole, numerator, denominator = raised_fraction.groups()
    return f"{whole} {numerator}/{denominator}".lstrip()


def operand(text: str) -> str:
    """Return part of a formula in brackets, unless it is a single number, name or bracketed group."""
    return _grouped(text.strip(), _SIMPLE_OPERAND)


def _marked(mark: str, text: str) -> str:
    """Put the mark before the text. Spaces at either end stay outside, since they separate words."""
    content = text.strip()
    if not content:
        return text
    leading, _, trailing = text.partition(content)
    return leading + mark + _grouped(content, _SIMPLE_SCRIPT) + trailing


def _grouped(text: str, simple: re.Pattern[str]) -> str:
    is_simple = len(text) <= _MAX_SIMPLE_CHARACTERS and simple.fullmatch(text)
    if is_simple or _is_bracketed(text):
        return text
    return f"({text})"


def _is_bracketed(text: str) -> bool:
    """Return whether one pair of brackets encloses all of the text, as in "(a+b)" but not in "(a)+(b)"."""
    opening = text[:1]
    closing = _CLOSING_BRACKETS.get(opening)
    if closing is None or not text.endswith(closing):
        return False
    depth = 0
    for character in text[:-1]:
        depth += (character == opening) - (character == closing)
        if depth == 0:
            return False
    return depth == 1


def _codes_from(first_code: int, characters: str) -> dict[int, str]:
    return dict(enumerate(characters, first_code))


_SYMBOL = {
    **_codes_from(0x20, " !∀#∃%&∋()∗+,−./0123456789:;<=>?"),
    **_codes_from(0x40, "≅ΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ[∴]⊥_"),
    # Code 0x6D serves as the micro sign too, which Unicode treats as a variant of this Greek letter.
    **_codes_from(0x60, "‾αβχδεφγηιϕκλμνοπθρστυϖωξψζ{|}∼"),
    **_codes_from(0xA0, "€ϒ′≤⁄∞ƒ♣♦♥♠↔←↑→↓°±″≥×∝∂•÷≠≡≈…⏐⎯↵"),
    **_codes_from(0xC0, "ℵℑℜ℘⊗⊕∅∩∪⊃⊇⊄⊂⊆∈∉∠∇®©™∏√⋅¬∧∨⇔⇐⇑⇒⇓"),
    **_codes_from(0xE0, "◊⟨®©™∑⎛⎜⎝⎡⎢⎣⎧⎨⎩⎪"),
    **_codes_from(0xF1, "⟩∫⌠⎮⌡⎞⎟⎠⎤⎥⎦⎫⎬⎭"),
}
_WINGDINGS = {
    **_codes_from(0x20, " ✏✂✁"),
    **_codes_from(0x28, "☎✆✉✉"),
    **_codes_from(0x36, "⌛⌨"),
    **_codes_from(0x3E, "✇✍✍✌👌👍👎☜☞☝☟✋☺😐☹💣☠⚐⚑✈☼💧❄✝✞✝✠✡☪☯ॐ☸♈♉♊♋♌♍♎♏♐♑♒♓&&●❍■□□❑❒⬧⧫◆❖⬥⌧⮹⌘❀✿❝❞"),
    **_codes_from(0x80, "⓪①②③④⑤⑥⑦⑧⑨⑩⓿❶❷❸❹❺❻❼❽❾❿"),
    **_codes_from(0x9E, "·•▪○○○◉◎○▪◻✦✦★✶✴✹✵"),
    **_codes_from(0xD5, "⌫⌦⮘➢⮙⮛"),
    **_codes_from(0xDF, "←→↑↓↖↗↙↘←➔↑↓↖↗↙↘⇦⇨⇧⇩⬄⇳⬀⬁⬃⬂▭▫✗✓☒☑"),
}
_WINGDINGS_2 = {
    **_codes_from(0x20, " "),
    **_codes_from(0x4F, "✗✓☒☑☒☒"),
    **_codes_from(0x69, "⓪①②③④⑤⑥⑦⑧⑨⑩⓿❶❷❸❹❺❻❼❽❾❿"),
    **_codes_from(0x95, "••●●○○○◉⦿▪▪■■□□□"),
}
_SYMBOL_FONTS: dict[str, dict[int, str]] = {
    **dict.fromkeys(("symbol", "symbolmt", "symbolps", "standardsymbolsps", "standardsymbolsl"), _SYMBOL),
    **dict.fromkeys(("wingdings", "wingdingsregular"), _WINGDINGS),
    "wingdings2": _WINGDINGS_2,
    **{name: {0x20: " "} for name in ("wingdings3", "webdings", "mtextra", "marlett", "zapfdingbats")},
}
"""The characters of each font by their code. Pictures that carry no meaning in a text are omitted."""
_PRIVATE_CODES = range(0xF000, 0xF100)
"""Windows addresses the characters of a symbol font by these private codes, as well as by the codes below 0x100."""


def is_symbol_font(font: str) -> bool:
    """Return whether the font with this name shows symbols in place of Latin letters."""
    return _font_key(font) in _SYMBOL_FONTS


def symbol_character(font: str, code: int) -> str | None:
    """Return the character that a symbol font shows for a code such as 0x6D or 0xF06D, or None if it is unknown."""
    if code in _PRIVATE_CODES:
        code -= _PRIVATE_CODES.start
    return _SYMBOL_FONTS.get(_font_key(font), {}).get(code)


def _font_key(font: str) -> str:
    """Return a font's name without spaces, quotation marks, and the prefix that marks a subset in a PDF."""
    name = font.rpartition("+")[2].partition(",")[0]
    return "".join(filter(str.isalnum, name.lower()))
