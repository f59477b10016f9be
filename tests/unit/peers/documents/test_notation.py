"""Raised and lowered text, fractions and symbol fonts are written so that they keep their sense."""

import pytest

from peers.documents.notation import fraction, is_symbol_font, subscript, superscript, symbol_character


@pytest.mark.parametrize(
    ("before", "raised", "text"),
    [
        ("10", "6", "^6"),
        ("10", "-6 ", "^-6 "),
        ("x", "n+1", "^(n+1)"),
        ("x", "(a)+(b)", "^((a)+(b))"),
        ("Text", "[3]", "^[3]"),
        ("1", "st", "st"),
        ("e", "st", "^st"),
        ("Brand", "®", "®"),
        ("a", " ", " "),
    ],
)
def test_raised_text_gets_a_mark_where_it_needs_one(before: str, raised: str, text: str) -> None:
    assert superscript(raised, before) == text


def test_lowered_text_gets_a_mark() -> None:
    assert [subscript("2"), subscript("i,j")] == ["_2", "_(i,j)"]


def test_a_fraction_has_brackets_where_it_needs_them() -> None:
    assert [fraction("1.5", "2"), fraction("a+b", "2c"), fraction("(a+b)", "c")] == ["1.5/2", "(a+b)/(2c)", "(a+b)/c"]


@pytest.mark.parametrize(
    ("font", "code", "character"),
    [
        ("Symbol", 0x6D, "μ"),
        ("ABCDEF+SymbolMT", 0xF0B3, "≥"),
        ("Wingdings", 0xF0FC, "✓"),
        ("Webdings", 0x68, None),
        ("Segoe UI Symbol", 0x6D, None),
    ],
)
def test_the_codes_of_symbol_fonts_become_unicode(font: str, code: int, character: str | None) -> None:
    assert symbol_character(font, code) == character


def test_a_unicode_font_with_symbol_in_its_name_is_no_symbol_font() -> None:
    assert [is_symbol_font(name) for name in ("Symbol", "Segoe UI Symbol", "OpenSymbol")] == [True, False, False]
