"""Text that a reader of a Word document does not see is left out, and the file is named where that is uncertain."""

import pytest

from peers.documents.docx import remarks
from tests.unit.peers.documents.docx.word_files import cell, field, paragraph, read, row, run, shape, style, table

HIDDEN = "<rPr><vanish/></rPr>"
WHITE = '<color val="FFFFFF"/>'
NAVY_SHADING = '<shd val="clear" fill="000080"/>'
THEME = (
    '<a:themeElements><a:clrScheme><a:dk1><a:sysClr val="windowText" lastClr="000000"/></a:dk1>'
    '<a:lt1><a:sysClr val="window" lastClr="FFFFFF"/></a:lt1><a:accent1><a:srgbClr val="4472C4"/></a:accent1>'
    "</a:clrScheme></a:themeElements>"
)
STYLES = (
    style("Hidden", HIDDEN)
    + style("HiddenWords", HIDDEN, "character")
    + style("Child", '<basedOn val="HiddenWords"/>', "character")
    + style("Grandchild", f'<basedOn val="Child"/>{HIDDEN}', "character")
    + style("Shown", '<basedOn val="Child"/><rPr><vanish val="0"/></rPr>', "character")
    + style("Circle", f'<basedOn val="Circle"/>{HIDDEN}', "character")
    + style("HiddenTable", HIDDEN, "table")
)


def test_only_visible_text_is_read() -> None:
    tracked_changes = "<r><t>Ke</t></r><ins><r><t>pt</t></r></ins><del><r><delText>x</delText></r></del>"
    field_code_and_hyphen = "<r><instrText>PAGE</instrText><noBreakHyphen/><t>on</t></r>"
    first = paragraph(tracked_changes + run("x", "<vanish/>") + field_code_and_hyphen, "<tabs><tab/></tabs>")
    grid = table(row(cell("1"), cell("2")), row(cell("1"), cell("2")))
    box_stored_twice = f"<Choice>{paragraph('Box')}</Choice><Fallback>{paragraph('Box')}</Fallback>"

    assert read(first + grid + box_stored_twice) == ("Kept-on\n\n1\t2\n1\t2\n\nBox", set())


CERTAINLY_HIDDEN = {
    "character style": paragraph(run("secret", '<rStyle val="HiddenWords"/>')),
    "inherited style": paragraph(run("secret", '<rStyle val="Child"/>')),
    "style that repeats its parent": paragraph(run("secret", '<rStyle val="Grandchild"/>')),
    "style based on itself": paragraph(run("secret", '<rStyle val="Circle"/>')),
    "paragraph style": paragraph("secret", '<pStyle val="Hidden"/>'),
    "hidden twice, once directly": paragraph(run("secret", "<vanish/>"), '<pStyle val="Hidden"/>'),
    "table style": table(row(cell("secret")), properties='<tblStyle val="HiddenTable"/>'),
    "moved away": paragraph(f"<moveFrom>{run('secret')}</moveFrom>"),
    "inserted and deleted": paragraph(f"<ins><del>{run('secret')}</del></ins>"),
    "deleted row": table(row(cell("secret"), properties="<del/>")),
    "deleted cell": table(row(cell("secret", "<cellDel/>"))),
    "field in a code": paragraph(field(field("REF a", run("secret")), "")),
    "variable": paragraph(field("SET price secret", run("secret"))),
    "index entry": paragraph(field('XE "secret"')),
    "hidden button": paragraph(field(f"<r>{HIDDEN}<instrText>MACROBUTTON Go secret</instrText></r>")),
    "hidden text box": paragraph(shape(paragraph("secret"), hidden=1)),
    "text box in a hidden paragraph": paragraph(shape(paragraph("secret")), '<pStyle val="Hidden"/>'),
    "hidden VML": paragraph(
        '<r><pict><v:shape style="VISIBILITY: hidden"><v:textbox>'
        f"<txbxContent>{paragraph('secret')}</txbxContent></v:textbox></v:shape></pict></r>"
    ),
    "unknown extension": f"<other:data>{paragraph('secret')}</other:data>",
    "comment": paragraph('<r><commentReference id="1"/></r>'),
}


@pytest.mark.parametrize("case", CERTAINLY_HIDDEN)
def test_hidden_and_deleted_text_is_left_out_without_a_remark(case: str) -> None:
    body = paragraph("Before") + CERTAINLY_HIDDEN[case] + paragraph("After")
    comments = f'<comment id="1">{paragraph("secret")}</comment>'

    assert read(body, styles=STYLES, comments=comments) == ("Before\n\nAfter", set())


@pytest.mark.parametrize(
    "styles",
    [
        f"<docDefaults><rPrDefault>{HIDDEN}</rPrDefault></docDefaults>",
        f'<style type="paragraph" default="1" styleId="Normal">{HIDDEN}</style>',
        f'<style type="character" default="1" styleId="Font">{HIDDEN}</style>',
    ],
)
def test_text_can_be_hidden_by_default(styles: str) -> None:
    body = paragraph(run("secret") + run("Shown", '<vanish val="false"/>'), '<pStyle val="Missing"/>')

    assert read(body, styles=styles) == ("Shown", set())


TRANSPARENT_LETTERS = (
    '<w14:textFill><w14:solidFill><w14:srgbClr w14:val="000000"><w14:alpha w14:val="100000"/></w14:srgbClr>'
    "</w14:solidFill></w14:textFill>"
)
INVISIBLE_RUNS = (
    WHITE,
    '<color val="FDFDFD"/>',
    '<color val="000000" themeColor="background1"/>',
    '<color val="000000" themeColor="accent1" themeTint="05"/>',
    '<color val="4472C4"/><shd val="clear" fill="auto" themeFill="accent1"/>',
    '<color val="FF0000"/><shd val="solid" color="FF0000" fill="FFFFFF"/>',
    '<highlight val="black"/>',
    '<shd val="clear" fill="000000"/>',
    '<color val="FFFF00"/><highlight val="yellow"/>',
    "<w14:textFill><w14:noFill/></w14:textFill>",
    TRANSPARENT_LETTERS,
    '<sz val="2"/>',
    '<sz val="1pt"/>',
    '<rtl/><szCs val="2"/>',
    '<w val="1"/>',
    '<spacing val="-400"/>',
    '<fitText val="10"/>',
    "<specVanish/>",
)
SEEMINGLY_INVISIBLE = {
    **{properties: paragraph(run("secret", properties)) for properties in INVISIBLE_RUNS},
    "tiny Hebrew": paragraph(run("סוד", '<szCs val="2"/>')),
    "toggled twice": paragraph(run("secret", '<rStyle val="HiddenWords"/>'), '<pStyle val="Hidden"/>'),
    "styles that disagree": paragraph(run("secret", '<rStyle val="Shown"/>'), '<pStyle val="Hidden"/>'),
    "shaded paragraph": paragraph(run("secret", '<color val="000080"/>'), NAVY_SHADING),
    "shaded cell": table(row(cell(paragraph(run("secret", '<color val="000080"/>')), NAVY_SHADING))),
    "white cell in a dark table": table(
        row(cell(paragraph(run("secret", WHITE)), '<shd fill="FFFFFF"/>')), properties=NAVY_SHADING
    ),
    "flat line": paragraph("secret", '<spacing line="1" lineRule="exact"/>'),
    "indented off the page": paragraph("secret", '<ind left="-30000"/>'),
    "frame off the page": paragraph("secret", '<framePr x="31000"/>'),
    "table off the page": table(row(cell("secret")), properties='<tblpPr tblpX="-31000"/>'),
    "flat row": table(row(cell("secret"), properties='<trHeight val="10" hRule="exact"/>')),
    "hidden row": table(row(cell("secret"), properties="<hidden/>")),
    "merged cell": table(row(cell("secret", "<vMerge/>"))),
    "text box off the page": paragraph(shape(paragraph("secret"), left_pt=-300)),
    "tiny text box": paragraph(shape(paragraph("secret"), size_pt=(1, 1))),
    "text box of the same colour": paragraph(shape(paragraph(run("secret", '<color val="FF0000"/>')), fill="FF0000")),
}


@pytest.mark.parametrize("case", SEEMINGLY_INVISIBLE)
def test_text_that_seems_invisible_is_left_out_with_a_remark(case: str) -> None:
    body = paragraph("Before") + SEEMINGLY_INVISIBLE[case] + paragraph("After")

    assert read(body, styles=STYLES, theme=THEME) == ("Before\n\nAfter", {remarks.INVISIBLE})


VISIBLE = {
    "switched on directly": paragraph(run("Seen", '<vanish val="0"/>'), '<pStyle val="Hidden"/>'),
    "switched on by a derived style": paragraph(run("Seen", '<rStyle val="Shown"/>')),
    "formerly hidden": paragraph(run("Seen", f"<rPrChange>{HIDDEN}</rPrChange>")),
    "hidden mark": paragraph("Seen", HIDDEN),
    "hidden on the web only": paragraph(run("Seen", "<webHidden/>")),
    "white on a shaded paragraph": paragraph(run("Seen", WHITE), NAVY_SHADING),
    "white on a highlight": paragraph(run("Seen", f'{WHITE}<highlight val="black"/>')),
    "white in a shaded table": table(row(cell(paragraph(run("Seen", WHITE)))), properties=NAVY_SHADING),
    "white in a dark text box": paragraph(shape(paragraph(run("Seen", WHITE)), fill="000080")),
    "automatic on black": table(row(cell("Seen", '<shd val="clear" fill="000000"/>'))),
    "pale and small": paragraph(run("Seen", '<color val="BFBFBF"/><sz val="10"/><szCs val="2"/>')),
    "white space": paragraph(run("Seen") + run(" ", WHITE)),
    "moved here": paragraph(f"<moveTo><hyperlink>{run('Seen')}</hyperlink></moveTo>"),
    "result of a field": paragraph(field('HYPERLINK "secret"', run("Seen"))),
    "simple field": paragraph(f'<fldSimple instr="AUTHOR">{run("Seen")}</fldSimple>'),
    "filled form": f'<sdt><sdtPr><alias val="secret"/></sdtPr><sdtContent>{paragraph("Seen")}</sdtContent></sdt>',
    "fallback": (
        f'<mc:AlternateContent><mc:Choice Requires="other">{paragraph("secret")}</mc:Choice>'
        f"<mc:Fallback>{paragraph('Seen')}</mc:Fallback></mc:AlternateContent>"
    ),
}


@pytest.mark.parametrize("case", VISIBLE)
def test_visible_text_stays_without_a_remark(case: str) -> None:
    assert read(VISIBLE[case], styles=STYLES, theme=THEME) == ("Seen", set())


def test_white_text_is_seen_only_on_a_page_colour_that_word_displays() -> None:
    body = paragraph(run("Seen", WHITE))
    background = '<background color="000000"/>'

    assert read(body, background=background, settings="<displayBackgroundShape/>") == ("Seen", set())
    assert read(body, background=background) == ("", {remarks.INVISIBLE})


@pytest.mark.parametrize(
    ("region", "look", "text"),
    [
        ("firstRow", 'firstRow="1"', "c\td\ne\tf"),
        ("firstRow", 'firstRow="0"', "a\tb\nc\td\ne\tf"),
        ("lastRow", 'val="0040"', "a\tb\nc\td"),
        ("lastCol", 'lastColumn="1"', "a\nc\ne"),
        ("band1Horz", 'firstRow="1"', "a\tb\ne\tf"),
        ("seCell", 'val="01E0"', "a\tb\nc\td\ne"),
    ],
)
def test_a_table_style_hides_only_its_region(region: str, look: str, text: str) -> None:
    styles = style("Grid", f'<tblStylePr type="{region}">{HIDDEN}</tblStylePr>', "table")
    rows = (row(cell(left), cell(right)) for left, right in ("ab", "cd", "ef"))

    assert read(table(*rows, properties=f'<tblStyle val="Grid"/><tblLook {look}/>'), styles=styles) == (text, set())


def test_a_white_heading_is_seen_on_the_shading_of_its_table_style() -> None:
    heading = f'<tblStylePr type="firstRow"><rPr>{WHITE}</rPr><tcPr>{NAVY_SHADING}</tcPr></tblStylePr>'
    body = table(row(cell("Port")), row(cell("Kiel")), properties='<tblStyle val="Grid"/>')

    assert read(body, styles=style("Grid", heading, "table")) == ("Port\nKiel", set())


def test_lines_below_the_end_of_a_fixed_row_are_left_out() -> None:
    two_lines = cell(paragraph("Seen") + paragraph("secret"))
    body = table(row(two_lines, properties='<trHeight val="260" hRule="exact"/>'))

    assert read(body) == ("Seen", {remarks.INVISIBLE})


@pytest.mark.parametrize(("fill", "behind"), [("000000", 0), ("FFFFFF", 0), ("000000", 1)])
def test_a_paragraph_with_a_box_over_it_is_left_out(fill: str, behind: int) -> None:
    covered = paragraph(shape(fill=fill, wrap="wrapNone", behind=behind) + run("secret"))

    assert read(covered + paragraph("After")) == ("After", {remarks.COVERED})


def test_a_caption_in_front_of_text_names_the_file() -> None:
    caption = shape(paragraph("Caption"), fill="FFFFFF", wrap="wrapNone")

    assert read(paragraph("Text") + paragraph(caption)) == ("Text\n\nCaption", {remarks.PERHAPS_COVERED})


def test_rules_and_shapes_beside_the_text_cover_nothing() -> None:
    rule = shape(fill="000000", wrap="wrapNone", size_pt=(400, 1))

    assert read(paragraph(rule + shape(fill="000000") + run("Text"))) == ("Text", set())


def test_only_notes_with_a_visible_reference_are_read() -> None:
    references = (
        '<del><r><footnoteReference id="1"/></r></del><r><footnoteReference id="2"/></r>'
        f'<r>{HIDDEN}<footnoteReference id="3"/></r>'
    )
    texts = {1: "deleted", 2: "Source", 3: "hidden", 4: "orphan"}
    notes = "".join(f'<footnote id="{key}">{paragraph(text)}</footnote>' for key, text in texts.items())

    assert read(paragraph(run("Text") + references), footnotes=notes) == ("Text[1]\n\nSource", set())


def test_the_prompt_of_an_empty_form_field_is_left_out() -> None:
    control = f"<sdt><sdtPr><showingPlcHdr/></sdtPr><sdtContent>{run('Click here')}</sdtContent></sdt>"

    assert read(paragraph(run("Name: ") + control + run("."))) == ("Name: .", {remarks.PLACEHOLDER})


def test_text_that_is_struck_through_is_left_out() -> None:
    body = paragraph(run("Pay ") + run("90", "<strike/>") + run("80 euros"))

    assert read(body) == ("Pay 80 euros", {remarks.STRUCK_OUT})


def test_a_field_that_never_ends_names_the_file() -> None:
    body = paragraph(run("Text") + '<r><fldChar fldCharType="begin"/></r>') + paragraph("code")

    assert read(body) == ("Text", {remarks.UNCLOSED_FIELD})


def test_a_text_box_beyond_the_width_of_its_section_is_named() -> None:
    box = shape(paragraph("Box"), left_pt=700)
    portrait = '<sectPr><pgSz w="11906" h="16838"/></sectPr>'
    landscape = '<sectPr><pgSz w="16838" h="11906"/></sectPr>'

    assert read(paragraph(box) + portrait) == ("Box", {remarks.BESIDE_PAGE})
    assert read(paragraph(box, landscape) + portrait) == ("Box", set())


@pytest.mark.parametrize("font", ["Redacted Script", "BLOKK", "Flow Block"])
def test_text_in_a_font_of_bars_is_left_out(font: str) -> None:
    body = paragraph("Kept") + paragraph(run("secret", f'<rFonts ascii="{font}"/>'))

    assert read(body) == ("Kept", {remarks.INVISIBLE})


@pytest.mark.parametrize(("entry", "expected"), [("<embedBold/>", {remarks.EMBEDDED_FONT}), ("<charset/>", set())])
def test_a_document_with_an_embedded_font_is_named(entry: str, expected: set[object]) -> None:
    assert read(paragraph("Kept"), fontTable=f'<font name="Own">{entry}</font>') == ("Kept", expected)
