"""Text that leaves ink but cannot be made out is left out. Where a reader may still make it out, the file is named."""

import pytest

from peers.documents.pdf import remarks
from tests.unit.peers.documents.pdf_files import character_table, read, stream, text_at, write_pdf

NAME = text_at("Erika Beispiel")
BOX = "48 695 80 17 re f"
HUGE_LETTER = text_at("I", x=-60, y=300, size=1000)
WATERMARK = text_at("DRAFT", x=40, y=680, size=60)
STATES = "/ExtGState<</Light<</ca 0.3>>/Dense<</ca 0.85>>>>"

BLOTTED = {
    "under a huge letter": NAME + HUGE_LETTER,
    "on a huge letter": HUGE_LETTER + NAME,
    "under a huge white letter": f"{NAME} 1 g {HUGE_LETTER}",
    "under a huge dash": NAME + text_at("\x97", x=30, y=620, size=300),
    "in fake bold under a huge letter": NAME + text_at("Erika Beispiel", x=50.3) + HUGE_LETTER,
    "within its thick outline": f"2 Tr 8 w {NAME}",
}
OBSCURED = {
    "covered from below": f"{NAME} 48 695 80 7.5 re f",
    "covered from above": f"{NAME} 48 705 80 8 re f",
    "covered in white": f"{NAME} 1 g 48 695 80 7.5 re f",
    "partly on black": f"48 695 80 7.5 re f {NAME}",
    "white and partly on white": f"48 702.5 80 12 re f 1 g {NAME}",
    "partly clipped": f"48 702.5 80 12 re W n {NAME}",
    "partly off the page": text_at("Erika Beispiel", y=-2.5),
    "struck through": f"{NAME} 48 703.5 m 128 703.5 l S",
    "hatched": NAME + "".join(f"{x} 695 m {x + 9} 712 l S " for x in range(40, 128, 3)),
    "under a translucent black box": f"{NAME} /Dense gs {BOX}",
    "under a translucent white box": f"{NAME} /Dense gs 1 g {BOX}",
    "under larger letters": NAME + text_at("WWW", y=692, size=36),
}
LEGIBLE = {
    "underlined": f"{NAME} 48 698.5 m 128 698.5 l S",
    "crossed by a table's rule": f"{NAME} 74 600 m 74 800 l S",
    "over a watermark": f"0.8 g {WATERMARK} 0 g {NAME}",
    "under a translucent watermark": f"{NAME} /Light gs {WATERMARK}",
    "with a thin outline": f"2 Tr 0.4 w {NAME}",
    "over a wide halo": f"q 1 G 1 Tr 6 w {NAME} Q {NAME}",
    "over its shadow": f"0.6 g {text_at('Erika Beispiel', x=51, y=699)} 0 g {NAME}",
}


@pytest.mark.parametrize("way", BLOTTED)
def test_blotted_text_is_left_out_and_counted(way: str) -> None:
    text, counts = read(write_pdf(BLOTTED[way]))

    assert len(text) <= 1
    assert counts[remarks.HIDDEN] == 1


@pytest.mark.parametrize("way", OBSCURED)
def test_obscured_text_is_reported(way: str) -> None:
    _, counts = read(write_pdf(OBSCURED[way], resources=STATES))

    assert counts[remarks.OBSCURED] == 1


@pytest.mark.parametrize("way", LEGIBLE)
def test_legible_text_is_kept_without_a_remark(way: str) -> None:
    text, counts = read(write_pdf(LEGIBLE[way], resources=STATES))

    assert "Erika Beispiel" in text
    assert counts == {}


@pytest.mark.parametrize("size", [4, 12, 60])
def test_letters_that_are_plain_strokes_are_not_taken_for_bars(size: int) -> None:
    bold = "<</Type/Font/Subtype/Type1/BaseFont/Helvetica-Bold>>"

    assert read(write_pdf(text_at("III Ill L m 88", size=size), font=bold)) == ("III Ill L m 88", {})


def in_font_of_one_shape(word: str, shape: str) -> bytes:
    """Return a PDF whose nameless font draws each letter of a word with the same operators."""
    font = (
        "<</Type/Font/Subtype/Type3/FontBBox[0 0 600 700]/FontMatrix[.001 0 0 .001 0 0]/ToUnicode 3 0 R"
        f"/CharProcs<</shape 4 0 R>>/Encoding<</Differences[65{'/shape' * len(word)}]>>"
        f"/FirstChar 65/LastChar {64 + len(word)}/Widths[{'600 ' * len(word)}]>>"
    )
    objects = [character_table(word, 65, 2), stream(f"600 0 0 0 600 700 d1 {shape}")]
    return write_pdf(text_at("ABCDEFGHIJ"[: len(word)]), font=font, objects=objects)


@pytest.mark.parametrize("word", ["Beispiel", "47", "Пример", "山田"])
def test_text_in_an_unknown_font_of_bars_is_left_out(word: str) -> None:
    assert read(in_font_of_one_shape(word, "0 0 600 700 re f")) == ("", {remarks.HIDDEN: 1})


@pytest.mark.parametrize(
    "shape",
    ["1 J 500 w 300 350 m 300 351 l S", "90 w 0 0 m 600 700 l 0 700 m 600 0 l S", "0 100 600 450 re f"],
    ids=["dots", "crosses", "low bars"],
)
def test_a_font_that_draws_all_letters_alike_is_reported(shape: str) -> None:
    assert read(in_font_of_one_shape("Beispiel", shape))[1] == {remarks.OBSCURED: 1}
