"""The glyphs of a PDF become the right characters in reading order, or they are left out and counted."""

# ruff: noqa: RUF001

from collections.abc import Sequence

import pytest

from peers.documents.pdf import remarks
from tests.unit.peers.documents.pdf_files import (
    BlockFont,
    actual_text,
    character_table,
    composite_font,
    read,
    stream,
    text_at,
    write_pdf,
)

SENTENCE = "Parliament adopted the harbour regulation yesterday."


def read_glyphs(glyphs: Sequence[str]) -> tuple[str, dict[object, int]]:
    """Read one line of glyphs, which are given from left to right."""
    font = BlockFont()
    text, counts = read(font.write_pdf(font.at(glyphs)))
    return text, dict(counts.items())


def test_a_font_without_a_table_is_left_out() -> None:
    numbers = "".join(f"{ord(letter) - 29:04X}" for letter in SENTENCE)

    content = write_pdf(f"BT /F 12 Tf 50 700 Td <{numbers}> Tj ET", font=composite_font())

    assert read(content) == ("", {remarks.UNREADABLE_FONT: 1})


@pytest.mark.parametrize("has_glyph_map", [True, False])
def test_a_table_that_maps_all_codes_to_themselves_needs_a_map_of_glyphs(has_glyph_map: bool) -> None:
    sentence = "Паром отходит в девять"
    table = stream("begincmap 1 beginbfrange <0000> <FFFF> <0000> endbfrange endcmap")
    font = composite_font("/ToUnicode 3 0 R")
    if has_glyph_map:
        font = font.replace("/DW", "/CIDToGIDMap 4 0 R/DW")
    operators = f"BT /F 12 Tf 50 700 Td <{sentence.encode('utf-16-be').hex()}> Tj ET"

    result = read(write_pdf(operators, font="5 0 R", objects=[table, stream(b"\0\x24" * 0x500), font]))

    assert result == ((sentence, {}) if has_glyph_map else ("", {remarks.UNREADABLE_FONT: 1}))


def test_a_space_that_is_painted_on_a_word_does_not_divide_it() -> None:
    assert read(write_pdf(text_at("Schedule A", font="C") + text_at(" ", x=54, font="C"))) == ("Schedule A", {})


def test_a_table_that_gives_the_numbers_of_glyphs_is_not_believed() -> None:
    assert read_glyphs([chr(ord(letter) - 29) for letter in SENTENCE]) == ("", {remarks.UNREADABLE_FONT: 1})


def test_a_font_that_shows_devanagari_for_latin_codes_is_left_out() -> None:
    font = "<</Type/Font/Subtype/TrueType/BaseFont/KrutiDev010/Encoding/WinAnsiEncoding>>"

    assert read(write_pdf(text_at("Hkkjr ljdkj"), font=font)) == ("", {remarks.UNREADABLE_FONT: 1})


def test_words_with_a_private_ligature_are_left_out_and_counted() -> None:
    text, counts = read_glyphs("The na\ue04fonal office publishes it in May.")

    assert text == "The office publishes it in May."
    assert counts == {remarks.UNKNOWN_CHARACTERS: 1}


@pytest.mark.parametrize(
    "font", ["/Subtype/Type1/BaseFont/Symbol", "/Subtype/TrueType/BaseFont/SymbolMT/Encoding/WinAnsiEncoding"]
)
def test_the_symbol_font_gives_greek_letters(font: str) -> None:
    content = write_pdf(
        "BT /C 12 Tf 50 700 Td (50 ) Tj /F 12 Tf (m) Tj /C 12 Tf (g) Tj ET", font=f"<</Type/Font{font}>>"
    )

    assert read(content)[0] in ("50 μg", "50 µg")


def test_the_private_codes_of_the_symbol_font_are_translated() -> None:
    font = "<</Type/Font/Subtype/Type1/BaseFont/Symbol/ToUnicode 3 0 R>>"

    assert read(write_pdf(text_at("m"), font=font, objects=[character_table(["\uf06d"], 0x6D, 2)])) == ("μ", {})


@pytest.mark.parametrize(
    ("operators", "expected"),
    [
        ("(10) Tj /F 8 Tf 4 Ts (6) Tj /F 12 Tf 0 Ts ( germs) Tj", "10^6 germs"),
        ("(10) Tj 5 Ts (-12) Tj 0 Ts ( m) Tj", "10^-12 m"),
        ("(in 1998) Tj /F 8 Tf 4 Ts (12) Tj", "in 1998^12"),
        ("(H) Tj /F 8 Tf -2 Ts (2) Tj /F 12 Tf 0 Ts (O) Tj", "H_2O"),
        ("(1) Tj /F 8 Tf 4 Ts (st) Tj /F 12 Tf 0 Ts ( May) Tj", "1st May"),
        ("(x) Tj /F 8 Tf 4 Ts (n + 1) Tj", "x^(n + 1)"),
        ("(2) Tj /F 7 Tf 5 Ts (1) Tj -3 Ts [556 (4)] TJ", "2 1/4"),
        ("(S) Tj /F 9 Tf (MALL) Tj", "SMALL"),
        ("[(caf) -50 (\xb4) 444 (e)] TJ", "café"),
        ("[(no) -280 (spaces) 30 (hip)] TJ", "no spaceship"),
        ("3 Tc (SPACED OUT) Tj", "SPACED OUT"),
        ("[(b) 530 (b) (o) 530 (o) (l) 200 (l) (d) 530 (d) ( ball)] TJ", "bold ball"),
    ],
)
def test_positions_keep_their_meaning(operators: str, expected: str) -> None:
    assert read(write_pdf(f"BT /F 12 Tf 50 700 Td {operators} ET")) == (expected, {})


def backwards(text: str) -> str:
    return text[::-1]


@pytest.mark.parametrize(
    ("painted", "expected"),
    [
        (backwards("שקלים") + " 250 " + backwards("המחיר הוא"), "המחיר הוא 250 שקלים"),
        ("." + backwards("מס") + " 3.5% " + backwards("ועוד"), "ועוד 3.5% מס."),
        (backwards("חדש") + " Windows 11 Pro " + backwards("זה מחשב עם"), "זה מחשב עם Windows 11 Pro חדש"),
        (backwards("כן") + " (" + backwards("בערך") + ") " + backwards("זה"), "זה (בערך) כן"),
        (backwards("כן") + " )" + backwards("בערך") + "( " + backwards("זה"), "זה (בערך) כן"),
        (backwards("היא") + " f(x) " + backwards("הפונקציה"), "הפונקציה f(x) היא"),
        ("He said " + backwards("שלום עולם") + " to 5 of us.", "He said שלום עולם to 5 of us."),
        ("2021-2020 " + backwards("سنة"), "سنة 2020-2021"),
        (backwards("دولار") + " ١٢٣ " + backwards("السعر"), "السعر ١٢٣ دولار"),
        ("\ufee1\ufefc\ufeb3", "سلام"),
        (["م", "لا", "س"], "سلام"),
        (backwards("كتـــاب"), "كتاب"),
        ("o\ufb03ce \ufb01le", "office file"),
        ("น\u0e4d\u0e49า", "น้ำ"),
        ("⽇本", "日本"),
    ],
)
def test_glyphs_are_read_in_logical_order(painted: Sequence[str], expected: str) -> None:
    assert read_glyphs(painted) == (expected, {})


def test_a_superscript_in_a_hebrew_line_follows_its_number() -> None:
    font = BlockFont()
    content = font.at("םי 10") + font.at("6", 100, 704, size=6) + font.at(" שי", 106)

    assert read(font.write_pdf(content))[0] == "יש 10^6 ים"


def test_actual_text_gives_the_order_of_an_indic_cluster() -> None:
    font = BlockFont()
    content = actual_text("कि", font.at("\ue001क")) + font.at("ताब", x=70)

    assert read(font.write_pdf(content)) == ("किताब", {})


@pytest.mark.parametrize(
    ("painted", "expected"),
    [("\u093fस्थ\u093fत", "स्थिति"), ("\u0bc6க\u0bbeடு", "க\u0bcaடு"), ("\u09c7দ\u09c7শর", "দেশের")],
)
def test_vowels_painted_before_their_consonant_are_moved_and_reported(painted: str, expected: str) -> None:
    assert read_glyphs(painted) == (expected, {remarks.GUESSED_ORDER: 1})


def test_indic_text_in_logical_order_stays() -> None:
    assert read_glyphs("किताब लिखी") == ("किताब लिखी", {})


def test_readings_over_japanese_words_are_left_out() -> None:
    font = BlockFont()
    content = ""
    for x, base, reading in [(50, "図", "と"), (60, "書", "しょ"), (70, "館", "かん")]:
        content += font.at(base, x) + font.at(reading, x, 710, size=5)

    assert read(font.write_pdf(content + font.at("に行く", 80))) == ("図書館に行く", {})


def test_vertical_columns_are_read_from_the_right() -> None:
    font = BlockFont()
    content = ""
    for x, characters in [(300, "縦書きの文章は右から左"), (283, "へ続きます︒")]:
        content += "".join(font.at(character, x, 700 - 10 * row) for row, character in enumerate(characters))

    assert read(font.write_pdf(content))[0].replace("\n", "") == "縦書きの文章は右から左へ続きます。"


@pytest.mark.parametrize("sentence", ["図書館は毎朝九時に開き夕方五時に閉まります", "ภาษาไทยเปนภาษาราชการของไทย"])
def test_scripts_without_spaces_get_none_at_line_ends(sentence: str) -> None:
    font = BlockFont()
    text = 3 * sentence
    lines = [font.at(text[start : start + 25], y=700 - start / 2) for start in range(0, len(text), 25)]

    assert read(font.write_pdf("".join(lines))) == (text, {})


def test_a_korean_word_that_occurs_elsewhere_is_joined_across_lines() -> None:
    font = BlockFont()
    lines = ["도서관 위원회 보고서 도서", "관 위원회 보고서 도서관", "위원회"]
    content = "".join(font.at(line, y=700 - 12 * row) for row, line in enumerate(lines))

    assert read(font.write_pdf(content)) == ("도서관 위원회 보고서 도서관 위원회 보고서 도서관 위원회", {})


def test_a_soft_hyphen_joins_its_word() -> None:
    font = BlockFont()
    first_line = font.at("The board has agree") + actual_text("\xad", font.at(" ", x=240)) + font.at("‐", x=240)

    assert (
        read(font.write_pdf(first_line + font.at("ments with the town.", y=688)))[0]
        == "The board has agreements with the town."
    )


def test_a_fraction_of_a_raised_and_a_lowered_number_is_written_plainly() -> None:
    operators = "BT 50 700 Td /F 12 Tf (Add 1) Tj /F 8 Tf 4 Ts (3) Tj /F 12 Tf 0 Ts (/) Tj /F 8 Tf -2 Ts (4) Tj ET"

    assert read(write_pdf(operators))[0] == "Add 1 3/4"


def shaped_font(heights: dict[str, tuple[int, int]], entries: str = "") -> tuple[str, list[bytes]]:
    """Return a font and its glyphs, which have meaningless names, and reach from and to these heights."""
    codes = [ord(letter) for letter in heights]
    procedures = "".join(f"/g{code} {number} 0 R" for number, code in enumerate(codes, 3))
    differences = "".join(f" {code}/g{code}" for code in codes)
    font = (
        f"<</Type/Font/Subtype/Type3/FontBBox[0 -200 500 700]/FontMatrix[.001 0 0 .001 0 0]/CharProcs<<{procedures}>>"
        f"/Encoding<</Differences[{differences}]>>/FirstChar 0/LastChar 127/Widths[{'500 ' * 128}]{entries}>>"
    )
    shapes: list[bytes] = []
    for index, (low, high) in enumerate(heights.values()):
        window = f"{70 + 80 * (index % 3)} {low + 50} 200 {high - low - 100} re"
        shapes.append(stream(f"500 0 50 {low} 450 {high} d1 50 {low} 400 {high - low} re {window} f*"))
    return font, shapes


SHORT, TALL, HANGING = (0, 450), (0, 700), (-200, 450)


def test_a_font_without_a_table_is_read_if_its_glyphs_have_the_shapes_of_their_codes() -> None:
    font, shapes = shaped_font(dict.fromkeys("arous", SHORT) | dict.fromkeys("hb", TALL) | {"p": HANGING})

    assert read(write_pdf(text_at("harbourshops"), font=font, objects=shapes)) == ("harbourshops", {})


def test_a_font_without_a_table_is_left_out_if_its_glyphs_have_other_shapes() -> None:
    font, shapes = shaped_font(dict.fromkeys("ahbs", SHORT) | dict.fromkeys("rp", TALL) | dict.fromkeys("ou", HANGING))

    assert read(write_pdf(text_at("harbourshops"), font=font, objects=shapes)) == ("", {remarks.UNREADABLE_FONT: 1})


def test_the_digits_of_a_chart_need_no_table() -> None:
    font, shapes = shaped_font({"1": TALL, "5": (-10, 700), ".": (0, 120)})

    assert read(write_pdf(text_at("1.5"), font=font, objects=shapes)) == ("1.5", {})


def test_a_number_that_is_set_across_a_vertical_column_stays_in_it() -> None:
    font = BlockFont()
    above = "".join(font.at(character, 300, 700 - 10 * row) for row, character in enumerate("それは"))
    below = "".join(font.at(character, 300, 660 - 10 * row) for row, character in enumerate("月に開く"))

    assert read(font.write_pdf(above + text_at("12", 299, 670, size=10, font="C") + below))[0] == "それは12月に開く"


def test_a_line_with_many_latin_letters_has_the_direction_of_its_paragraph() -> None:
    font = BlockFont()
    content = font.at(backwards("אפשר לכתוב לנו בכל יום")) + font.at("harbour@example.org " + backwards("אל"), y=688)

    assert read(font.write_pdf(content))[0] == "אפשר לכתוב לנו בכל יום אל harbour@example.org"


def test_the_stroke_that_stretches_an_arabic_word_is_not_read_as_a_latin_character() -> None:
    font, shapes = shaped_font({"a": SHORT, "b": (0, 120), "c": TALL}, "/ToUnicode 6 0 R")
    table = character_table(["ن", "&", "م"], ord("a"), 2)

    assert read(write_pdf(text_at("abc"), font=font, objects=[*shapes, table]))[0] == "من"


def test_a_space_that_begins_a_piece_of_a_stretched_arabic_line_is_kept() -> None:
    font = BlockFont()
    content = font.at(" " + backwards("في كل كتـاب"), x=90, size=4) + font.at("Data", x=74, size=4)

    assert read(font.write_pdf(font.at("x", y=750) + content))[0] == "x\n\nفي كل كتاب Data"
