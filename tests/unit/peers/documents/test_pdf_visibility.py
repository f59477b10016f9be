"""Text that the page of a PDF does not show is left out, and the text of a scan's OCR layer stays."""

import pypdfium2 as pdfium
import pytest

from peers.documents.pdf import remarks, rendering, visibility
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

SEEN = "The ferry leaves at nine."
SEEN_LINE = text_at(SEEN, y=730)
SECRET = text_at("Erika Beispiel")
BOX = "48 695 80 17 re"
RECTANGLE = "/Rect[48 695 128 712]"
GREY_PICTURE = "BI /W 1 /H 1 /CS /G /BPC 8 ID \x80 EI"
BLACK_PICTURE = "BI /W 1 /H 1 /CS /G /BPC 8 ID \x01 EI"
GRADIENT = (
    "<</PatternType 2/Shading<</ShadingType 2/ColorSpace/DeviceGray/Coords[0 0 595 0]"
    "/Function<</FunctionType 2/Domain[0 1]/C0[{0}]/C1[{0}]/N 1>>>>>>"
)
STATES = (
    "/ExtGState<</Clear<</ca 0>>/Faint<</ca 0.02>>/Half<</ca 0.4>>/Multiply<</BM/Multiply>>"
    f"/Masked<</SMask<</S/Alpha/G 3 0 R>>>>>>/Pattern<</Night{GRADIENT.format(0)}/Day{GRADIENT.format(1)}>>"
)
EMPTY_FORM = stream("", "/Subtype/Form/BBox[0 0 595 842]/Group<</S/Transparency>>")

HIDING_OPERATORS = {
    "black box": f"{SECRET} {BOX} f",
    "white box": f"{SECRET} 1 g {BOX} f",
    "box that leaves the tips": f"{SECRET} 48 699 80 8 re f",
    "thick line": f"{SECRET} 14 w 48 704 m 128 704 l S",
    "picture": f"{SECRET} 80 0 0 17 48 695 cm {GREY_PICTURE}",
    "black highlighter": f"{SECRET} /Multiply gs {BOX} f",
    "black on black": f"{BOX} f {SECRET}",
    "nearly black on black": f"{BOX} f 0.067 g {SECRET}",
    "red on red": f"1 0 0 rg {BOX} f {SECRET}",
    "black on a black picture": f"q 80 0 0 17 48 695 cm {BLACK_PICTURE} Q {SECRET}",
    "black on a black gradient": f"q /Pattern cs /Night scn {BOX} f Q {SECRET}",
    "in a white pattern": f"/Pattern cs /Day scn {SECRET}",
    "scribbled out in white": f"{SECRET} 1 G 2 w " + "".join(f"48 {y} m 128 {y} l " for y in range(695, 712)) + "S",
    "masked": f"/Masked gs {SECRET}",
    "clipped by a text": f"7 Tr {text_at('.', y=100)} 0 Tr {SECRET}",
    "white": f"1 g {SECRET}",
    "white in CMYK": f"0 0 0 0 k {SECRET}",
    "nearly white": f"0.99 g {SECRET}",
    "white under other text": f"1 g {text_at('Erika Beispiel', y=730)}",
    "transparent": f"/Clear gs {SECRET}",
    "nearly transparent": f"/Faint gs {SECRET}",
    "invisible mode": f"3 Tr {SECRET}",
    "clipping mode": f"7 Tr {SECRET}",
    "invisible on a small picture": f"q 80 0 0 17 48 695 cm {GREY_PICTURE} Q 3 Tr {SECRET}",
    "invisible on a background picture": f"q 595 0 0 720 0 0 cm {GREY_PICTURE} Q 3 Tr {SECRET}",
    "under a picture of the page's size": f"{SECRET} 595 0 0 720 0 0 cm {GREY_PICTURE}",
    "tiny": text_at("Erika Beispiel", size=1),
    "scaled down": f"0.05 0 0 0.05 0 0 cm {SECRET}",
    "squeezed": f"2 Tz {SECRET}",
    "clipped": f"0 0 10 10 re W n {SECRET}",
    "off the page": text_at("Erika Beispiel", x=700),
}


@pytest.mark.parametrize("way", HIDING_OPERATORS)
@pytest.mark.parametrize("is_in_form", [False, True])
def test_hidden_text_is_left_out_and_counted(way: str, is_in_form: bool) -> None:
    operators = "/Form Do" if is_in_form else HIDING_OPERATORS[way]
    objects = [EMPTY_FORM, stream(HIDING_OPERATORS[way], "/Subtype/Form/BBox[0 0 999 999]")]
    resources = f"{STATES}/XObject<</Form 4 0 R>>"

    text, counts = read(write_pdf(f"q {operators} Q {SEEN_LINE}", objects=objects, resources=resources))

    assert text == SEEN
    assert counts[remarks.HIDDEN] == 1


@pytest.mark.parametrize("state", ["/Clear gs", "/Masked gs", "0 0 10 10 re W n", "1 g", "0.05 0 0 0.05 0 0 cm"])
def test_text_in_a_hidden_form_is_left_out(state: str) -> None:
    objects = [EMPTY_FORM, stream(SECRET, "/Subtype/Form/BBox[0 0 595 842]")]
    resources = f"{STATES}/XObject<</Form 4 0 R>>"

    assert read(write_pdf(f"q {state} /Form Do Q {SEEN_LINE}", objects=objects, resources=resources))[0] == SEEN


def test_slanted_text_of_which_clipping_leaves_a_sliver_is_left_out() -> None:
    hole = "0.8 0.6 -0.6 0.8 300 -100 cm 0 0 595 842 re 99 400 72 9 re W* n"

    assert read(write_pdf(f"q {hole} {text_at('Erika Bessner', 100, 400, 9, 'C')} Q {SEEN_LINE}"))[0] == SEEN


def test_a_plain_page_is_not_rendered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(rendering.Renderer, "_render_on")
    underline_and_picture = f"50 728 130 0.5 re f q 99 0 0 99 50 50 cm {GREY_PICTURE} Q"

    assert read(write_pdf(SEEN_LINE + underline_and_picture)) == (SEEN, {})


@pytest.mark.parametrize("operators", [f"0.9 g {BOX} f 0 g {SECRET}", f"{BOX} f 1 g {SECRET}", f"{SECRET} {BOX} S"])
def test_text_in_a_shaded_or_framed_cell_is_not_examined(monkeypatch: pytest.MonkeyPatch, operators: str) -> None:
    monkeypatch.delattr(visibility, "measure_ink")

    assert read(write_pdf(operators)) == ("Erika Beispiel", {})


def test_a_slight_loss_gets_no_remark() -> None:
    pages = [text_at(f"{SEEN} {letter * 3}", y=400) for letter in "abcdefghijklm"]

    text, counts = read(write_pdf(*pages, f"1 g {SECRET}", f"99 0 0 99 50 50 cm {GREY_PICTURE}"))

    assert "Erika" not in text
    assert counts == {}


VISIBLE_OPERATORS = {
    "white on black": f"{BOX} f 1 g {SECRET}",
    "pale": f"0.85 g {SECRET}",
    "highlighted": f"{SECRET} /Half gs 1 1 0 rg {BOX} f",
    "framed": f"{SECRET} {BOX} S",
    "outlined": f"1 Tr {SECRET}",
    "on a picture": f"q 80 0 0 17 48 695 cm {GREY_PICTURE} Q {SECRET}",
    "small print": text_at("Erika Beispiel", size=4),
    "scaled up": f"100 0 0 100 0 0 cm {text_at('Erika Beispiel', 1, 7, size=0.12)}",
    "rotated": f"0.8 0.6 -0.6 0.8 500 -200 cm {SECRET}",
    "upside down": f"-1 0 0 -1 595 1000 cm {SECRET}",
    "over its white halo": f"1 g {SECRET} 0 g {SECRET}",
    "fake bold in other pieces": SECRET + text_at("Erika", x=50.3) + text_at("Beispiel", x=81.0),
    "fake bold": SECRET + text_at("Erika Beispiel", x=50.3),
}


@pytest.mark.parametrize("way", VISIBLE_OPERATORS)
def test_visible_text_is_kept_without_a_remark(way: str) -> None:
    assert read(write_pdf(VISIBLE_OPERATORS[way], resources=STATES)) == ("Erika Beispiel", {})


@pytest.mark.parametrize("rotation", [0, 90])
def test_a_box_takes_only_the_words_under_it(rotation: int) -> None:
    content = text_at("The complaint came from Erika Beispiel in May.") + "184 695 78 16 re f"

    text, _ = read(write_pdf(content, page_entries=f"/Rotate {rotation}"))

    assert text.split() == ["The", "complaint", "came", "from", "in", "May."]


def test_text_typed_over_a_white_box_replaces_what_is_under_it() -> None:
    text, _ = read(write_pdf(f"{SECRET} 1 g {BOX} f 0 g {text_at('Name withheld')}"))

    assert text == "Name withheld"


@pytest.mark.parametrize("typed", [text_at("Room 4721"), text_at("Room 4721") + text_at("Room 4721", x=50.3)])
def test_text_that_replaces_the_same_letters_in_another_order_is_no_copy(typed: str) -> None:
    assert read(write_pdf(f"{text_at('Room 1274')} 1 g {BOX} f 0 g {typed}"))[0] == "Room 4721"


def test_typed_blocks_cover_text() -> None:
    font = BlockFont()
    blocks = "".join(font.at("█", x, 696, size=20) for x in range(46, 126, 14))

    text, _ = read(font.write_pdf(text_at("Erika", font="C") + blocks))

    assert set(text) <= set("█ \n")


def test_text_outside_the_crop_box_is_left_out() -> None:
    text, _ = read(write_pdf(SECRET + SEEN_LINE, page_entries="/CropBox[20 720 500 800]"))

    assert text == SEEN


@pytest.mark.parametrize(
    "annotation",
    [
        f"/Subtype/Redact{RECTANGLE}",
        "/Subtype/Redact/Rect[0 0 595 842]/QuadPoints[48 712 128 712 48 695 128 695]",
        f"/Subtype/Square{RECTANGLE}/IC[0 0 0]/C[0 0 0]",
        f"/Subtype/Highlight{RECTANGLE}/C[0 0 0]/QuadPoints[48 712 128 712 48 695 128 695]",
        f"/Subtype/Ink{RECTANGLE}/C[0 0 0]/BS<</W 16>>/InkList[[48 704 128 704]]",
        f"/Subtype/Polygon{RECTANGLE}/IC[0 0 0]/Vertices[48 695 128 695 128 712 48 712]",
        f"/Subtype/Stamp{RECTANGLE}/AP<</N 3 0 R>>",
        f"/Subtype/Text{RECTANGLE}/AP<</N 3 0 R>>",
        f"/Subtype/Widget/FT/Btn{RECTANGLE}/AP<</N 3 0 R>>",
    ],
)
def test_text_under_an_annotation_is_left_out(annotation: str) -> None:
    appearance = stream("0 0 1 1 re f", "/Subtype/Form/BBox[0 0 1 1]")

    text, _ = read(write_pdf(SECRET + SEEN_LINE, objects=[appearance], page_entries=f"/Annots[<<{annotation}>>]"))

    assert text == SEEN


@pytest.mark.parametrize("annotation", ["/Subtype/Stamp", "/Subtype/Link/Border[0 0 18]"])
def test_an_annotation_that_cannot_be_drawn_is_reported(annotation: str) -> None:
    _, counts = read(write_pdf(SECRET, page_entries=f"/Annots[<<{annotation}{RECTANGLE}>>]"))

    assert counts == {remarks.MAYBE_HIDDEN: 1}


def test_filled_form_fields_are_counted() -> None:
    field = "/Annots[<</Subtype/Widget/FT/Tx/T(name)/V(Erika)/Rect[300 100 400 120]>>]"

    assert read(write_pdf(SEEN_LINE, page_entries=field)) == (SEEN, {remarks.ANNOTATION_TEXT: 1})


@pytest.mark.parametrize("operators", [f"/OC/Off BDC {SECRET} EMC", f"/OC/Member BDC {SECRET} EMC", "/Form Do"])
def test_a_layer_that_is_off_is_left_out_even_where_another_is_on(operators: str) -> None:
    layers = ["<</Type/OCG/Name(off)>>", "<</Type/OCG/Name(on)>>", "<</Type/OCMD/OCGs[3 0 R]>>"]
    form = stream(SECRET, "/Subtype/Form/BBox[0 0 595 842]/OC 3 0 R")
    content = write_pdf(
        f"{operators} /OC/On BDC {text_at(SEEN)} EMC",
        objects=[*layers, form],
        resources="/Properties<</Off 3 0 R/On 4 0 R/Member 5 0 R>>/XObject<</Form 6 0 R>>",
        catalog_entries="/OCProperties<</OCGs[3 0 R 4 0 R]/D<</OFF[3 0 R]>>>>",
    )

    assert read(content)[0] == SEEN


@pytest.mark.parametrize("shown", ["XXXXX", "*"])
def test_actual_text_does_not_bring_back_what_was_replaced(shown: str) -> None:
    assert read(write_pdf(actual_text("Erika Mus", text_at(shown))))[0] == shown


def test_text_in_a_font_that_the_machine_lacks_is_kept_unless_it_is_covered() -> None:
    table = character_table(["\U00010450", "\U00010451"], 60_000, 4)
    lines = "BT /F 12 Tf 50 730 Td <EA60> Tj 0 -30 Td <EA61> Tj ET "

    text, _ = read(write_pdf(f"{lines} {BOX} f", font=composite_font("/ToUnicode 3 0 R"), objects=[table]))

    assert text == "\U00010450"


@pytest.mark.parametrize("operators", ["1 G 1 Tr", "0 0 m 595 0 l 595 842 l h W n", f"0 0 595 842 re {BOX} W* n"])
def test_text_in_a_substituted_font_must_leave_ink(operators: str) -> None:
    font = "<</Type/Font/Subtype/TrueType/BaseFont/Absent/Encoding/WinAnsiEncoding>>"

    assert read(write_pdf(f"q {operators} {SECRET} Q {SEEN_LINE}", font=font)) == (SEEN, {remarks.HIDDEN: 1})


def test_text_in_a_font_of_bars_is_left_out() -> None:
    font = "<</Type/Font/Subtype/TrueType/BaseFont/Redacted-Regular/Encoding/WinAnsiEncoding>>"

    assert read(write_pdf(SECRET + text_at(SEEN, y=730, font="C"), font=font)) == (SEEN, {remarks.HIDDEN: 1})


SENTENCE = text_at("The complaint came from Erika Beispiel in May.")
OVER_THE_NAME = "184 695 78 16 re f"
SCAN = "q 595 0 0 842 0 0 cm /Scan Do Q\n"


def read_scan(printed: str, operators: str) -> tuple[str, dict[object, int]]:
    """Read a page with these operators, for which /Scan is a picture of a page with the `printed` operators."""
    with pdfium.PdfDocument(write_pdf(printed)) as original:
        pixels = original[0].render(scale=2, grayscale=True).to_numpy()
    rows, columns = pixels.shape[:2]
    picture = stream(
        pixels.tobytes(), f"/Subtype/Image/Width {columns}/Height {rows}/ColorSpace/DeviceGray/BitsPerComponent 8"
    )
    text, counts = read(write_pdf(operators, objects=[picture], resources=f"/XObject<</Scan 3 0 R>>{STATES}"))
    return " ".join(text.split()), dict(counts.items())


@pytest.mark.parametrize(
    "operators", [f"{SCAN} 3 Tr {SENTENCE}", f"3 Tr {SENTENCE} {SCAN}", f"{SCAN} /Clear gs {SENTENCE}"]
)
def test_the_ocr_layer_of_a_scan_is_kept(operators: str) -> None:
    assert read_scan(SENTENCE, operators) == ("The complaint came from Erika Beispiel in May.", {remarks.OCR_LAYER: 1})


def test_invisible_text_on_other_print_is_reported() -> None:
    _, counts = read_scan(text_at("The complaint came from some other person in May."), f"{SCAN} 3 Tr {SENTENCE}")

    assert remarks.OCR_LAYER in counts


def test_ocr_text_under_its_scan_is_kept_and_reported() -> None:
    text, counts = read_scan(SENTENCE, SENTENCE + SCAN)

    assert text == "The complaint came from Erika Beispiel in May."
    assert counts == {remarks.MAYBE_HIDDEN: 1}


@pytest.mark.parametrize("colour", ["0 g", "1 g", "1 0 0 rg"])
@pytest.mark.parametrize("is_in_picture", [True, False])
def test_ocr_text_under_a_box_is_left_out(colour: str, is_in_picture: bool) -> None:
    box = f"{colour} {OVER_THE_NAME}"
    layer = f"{SCAN} 3 Tr {SENTENCE}"

    text, _ = read_scan(SENTENCE + box, layer) if is_in_picture else read_scan(SENTENCE, layer + box)

    assert text == "The complaint came from in May."


def test_an_ocr_layer_that_its_picture_does_not_confirm_is_left_out_and_reported() -> None:
    assert read_scan("", f"{SCAN} 3 Tr {SENTENCE}") == ("", {remarks.HIDDEN: 1, remarks.NO_TEXT: 1})


def test_a_scan_with_only_a_stamp_still_needs_ocr() -> None:
    assert read_scan(SENTENCE, SCAN + text_at("Received", y=400)) == ("Received", {remarks.NO_TEXT: 1})


def test_ocr_text_under_a_pasted_picture_is_left_out() -> None:
    stripes = "q 78 0 0 16 184 695 cm BI /W 40 /H 1 /CS /G /BPC 1 ID UUUUU EI Q"

    text, _ = read_scan(SENTENCE, f"{SCAN} {stripes} 3 Tr {SENTENCE}")

    assert text == "The complaint came from in May."


def test_overtyped_text_is_reported() -> None:
    assert read(write_pdf(SECRET + text_at("XXXXXXXXX")))[1] == {remarks.OBSCURED: 1}


def test_actual_text_on_a_space_is_left_out() -> None:
    assert read(write_pdf(SEEN_LINE + actual_text("Eri", text_at(" ", x=190, y=730))))[0] == SEEN
