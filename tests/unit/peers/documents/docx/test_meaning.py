"""Exponents, symbols, equations, notes and the numbers of clauses keep their sense in the text of a Word document."""

# ruff: noqa: RUF001

from collections import Counter

import pytest

from peers.documents.docx import remarks
from peers.documents.number_formats import UNKNOWN_NUMBER_FORMAT, format_number
from peers.documents.remarks import Remark
from tests.unit.peers.documents.docx.word_files import cell, field, paragraph, read, row, run, shape, style, table

RAISED = '<vertAlign val="superscript"/>'
SYMBOL_FONT = '<rFonts ascii="Symbol" hAnsi="Symbol"/>'
LIST_OF_CHOICES = '<ffData><ddList><result val="1"/><listEntry val="no"/><listEntry val="yes"/></ddList></ffData>'


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (run("10") + run("-", RAISED) + run("6 ", RAISED) + run("m"), "10^-6 m"),
        (run("10") + run("6", '<rStyle val="Raised"/>'), "10^6"),
        (run("10") + run("6", '<position val="8"/>'), "10^6"),
        (run("10") + run("6", RAISED) + run("5"), "10^6 5"),
        (run("H") + run("2", '<vertAlign val="subscript"/>') + run("O"), "H_2O"),
        (run("CO") + run("2", '<position val="-2"/>'), "CO_2"),
        (run("1", RAISED) + run("/") + run("2", '<position val="-2"/>'), "1/2"),
        (run("Room ") + run("12", '<position val="-2"/>'), "Room 12"),
        (run("1") + run("st", RAISED), "1st"),
        (run("2") + run("3", RAISED) + run("/") + run("4", '<vertAlign val="subscript"/>') + run(" t"), "2 3/4 t"),
        (run("All is raised", '<position val="8"/>'), "All is raised"),
        (run("Barely ") + run("moved", '<position val="1"/>'), "Barely moved"),
        (run("50 ") + '<r><sym font="Symbol" char="F06D"/></r>' + run("g"), "50 μg"),
        (run("50 ") + run("m", SYMBOL_FONT) + run("g"), "50 μg"),
        (run("50 ") + run("\uf06d", '<rStyle val="Greek"/>') + run("g"), "50 μg"),
        (run("50 ") + field('SYMBOL 109 \\f "Symbol" \\s 12') + run("g"), "50 μg"),
        (run("³ 5", SYMBOL_FONT), "≥ 5"),
        (run("m", '<rStyle val="Greek"/><rFonts asciiTheme="minorHAnsi"/>'), "m"),
        ('<r><sym font="Wingdings" char="F0FE"/><sym font="Arial" char="00B5"/></r>', "☑µ"),
        (f"<r><ruby><rt>{run('としょ')}</rt><rubyBase>{run('図書')}</rubyBase></ruby></r>{run('館')}", "図書館"),
        (field("EQ \\* jc2 \\o\\ad(\\s\\up 9(としょ),図書)") + run("館"), "図書館"),
        (run("3") + field("EQ \\f(1,2)"), "3(1/2)"),
        (field("FORMCHECKBOX", "", "<ffData><checkBox><default val='0'/><checked/></checkBox></ffData>"), "☒"),
        (field("FORMDROPDOWN", form=LIST_OF_CHOICES), "yes"),
        (
            "<r><t>har</t><softHyphen/><lastRenderedPageBreak/><t>bour</t><tab/><t>a</t><br/><t>b</t></r>",
            "harbour\ta\nb",
        ),
        (run("One ") + shape(paragraph("Box")) + run("sentence."), "One sentence.\n\nBox"),
        (run("हिन्दी", '<rFonts ascii="Kruti Dev 010"/>'), "हिन्दी"),
    ],
)
def test_a_paragraph_keeps_its_meaning(content: str, text: str) -> None:
    styles = style("Raised", f"<rPr>{RAISED}</rPr>", "character")
    styles += style("Greek", f"<rPr>{SYMBOL_FONT}</rPr>", "character")

    assert read(paragraph(content), styles=styles) == (text, set())


@pytest.mark.parametrize(
    ("content", "remark"),
    [
        (paragraph('<r><sym font="Webdings" char="F068"/></r>'), remarks.UNKNOWN_SYMBOL),
        (paragraph(run("\uf06d")), remarks.UNKNOWN_SYMBOL),
        (paragraph(run("fgUnh", '<rFonts ascii="Kruti Dev 010"/>')), remarks.LEGACY_FONT),
        (paragraph("<r><object/></r>"), remarks.OBJECT),
        (paragraph('<r><drawing><wp:inline><a:graphicData uri="a/chart"/></wp:inline></drawing></r>'), remarks.OBJECT),
        (paragraph(field("EQ \\i(0,1,x)")), remarks.OBJECT),
        ("<altChunk/>", remarks.INSERTED_FILE),
    ],
)
def test_what_cannot_be_written_is_counted(content: str, remark: Remark) -> None:
    assert read(paragraph("Text") + content) == ("Text", {remark})


@pytest.mark.parametrize("properties", ["<rPr><del/></rPr>", '<framePr dropCap="drop"/>'])
def test_a_deleted_mark_or_a_drop_cap_does_not_split_a_word(properties: str) -> None:
    assert read(paragraph("H", properties) + paragraph("arbour")) == ("Harbour", set())


def test_empty_cells_keep_the_columns_of_a_table() -> None:
    body = table(row(cell(""), cell("In"), cell("Out")), row(cell("May"), cell(""), cell("7")))

    assert read(body) == ("\tIn\tOut\nMay\t\t7", set())


def test_the_mark_of_a_note_does_not_join_a_number() -> None:
    references = f'<r><rPr>{RAISED}</rPr><footnoteReference id="7"/></r><r><endnoteReference id="7"/></r>'
    footnote = f'<footnote id="7">{paragraph("<r><footnoteRef/></r>" + run(" Foot"))}</footnote>'
    endnote = f'<endnote id="7">{paragraph("<r><endnoteRef/></r>" + run("End"))}</endnote>'
    settings = '<footnotePr><numStart val="12"/></footnotePr>'

    text, _ = read(paragraph(run("1998") + references), footnotes=footnote, endnotes=endnote, settings=settings)

    assert text == "1998[12][i]\n\n[12] Foot\n\n[i] End"


def math(text: str, properties: str = "") -> str:
    return f"<m:r><rPr>{properties}</rPr><m:t>{text}</m:t></m:r>"


def structure(name: str, properties: str = "", **arguments: str) -> str:
    """Return a structure of an equation. An argument that is not XML is its only run."""
    content = "".join(
        f"<m:{key}>{value if value.startswith('<') else math(value)}</m:{key}>" for key, value in arguments.items()
    )
    return f"<m:{name}><m:{name}Pr>{properties}</m:{name}Pr>{content}</m:{name}>"


HALF = structure("f", num="1", den="2")
SQUARE = structure("sSup", e="b", sup="2")
MATRIX_ROW = f"<m:mr><m:e>{math('1')}</m:e><m:e>{math('0')}</m:e></m:mr>"


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (structure("f", num="a+b", den="2c"), "(a+b)/(2c)"),
        (structure("f", num="a", den="bc"), "a/(bc)"),
        (math("2") + HALF, "2 1/2"),
        (HALF + math("x"), "(1/2)x"),
        (structure("f", num=HALF, den="3"), "(1/2)/3"),
        (SQUARE + math("c"), "b^2 c"),
        (structure("sSubSup", e="x", sub="i,j", sup="n+1"), "x_(i,j)^(n+1)"),
        (structure("sSup", e=HALF, sup="2"), "(1/2)^2"),
        (structure("sPre", sub="6", sup="14", e="C"), "_6^14 C"),
        (structure("rad", deg="", e=SQUARE + math("-4ac")), "√(b^2-4ac)"),
        (structure("rad", deg="n", e="x"), "x^(1/n)"),
        (structure("nary", '<m:chr m:val="∑"/>', sub="i=1", sup="n", e="i"), "∑_(i=1)^n i"),
        (structure("nary", "<m:subHide/><m:supHide/>", sub="secret", sup="", e="x dx"), "∫ x dx"),
        (math("a") + structure("func", fName="sin", e="x"), "a sin x"),
        (structure("limLow", e="lim", lim="n→∞"), "lim_(n→∞)"),
        (structure("d", '<m:begChr m:val="["/>', e="0,1"), "[0,1)"),
        (structure("d", e=f"<m:m>{MATRIX_ROW * 2}</m:m>"), "(1, 0; 1, 0)"),
        (structure("acc", e="x"), "x\u0302"),
        (math("x") + structure("phant", '<m:show m:val="0"/>', e="secret"), "x"),
        (math("x") + f"<del>{math('secret')}</del>" + structure("rad", e=math("secret", "<vanish/>")), "x"),
    ],
)
def test_an_equation_keeps_its_structure(content: str, text: str) -> None:
    assert read(paragraph(f"<m:oMathPara><m:oMath>{content}</m:oMath></m:oMathPara>")) == (text, set())


def level(depth: int, pattern: str, number_format: str = "decimal", more: str = "") -> str:
    settings = f'<start val="1"/><numFmt val="{number_format}"/><lvlText val="{pattern}"/>{more}'
    return f'<lvl ilvl="{depth}">{settings}</lvl>'


def numbered_list(list_id: int, definition_id: int, overrides: str = "") -> str:
    return f'<num numId="{list_id}"><abstractNumId val="{definition_id}"/>{overrides}</num>'


def item(list_id: int, depth: int = 0, mark: str = "", content: str = "x") -> str:
    return paragraph(content, f'<numPr><ilvl val="{depth}"/><numId val="{list_id}"/></numPr><rPr>{mark}</rPr>')


CLAUSE_LEVELS = (
    level(0, "Article %1", "upperRoman")
    + level(1, "%1.%2", more='<isLgl/><pStyle val="Section"/>')
    + level(2, "(%3)", "lowerLetter")
    + level(3, "[%4]", more='<lvlRestart val="0"/>')
)
NUMBERING = (
    f'<abstractNum abstractNumId="0">{CLAUSE_LEVELS}</abstractNum>'
    f'<abstractNum abstractNumId="1">{level(0, "o", "bullet")}</abstractNum>'
    '<abstractNum abstractNumId="2"><numStyleLink val="Clauses"/></abstractNum>'
    + numbered_list(1, 0)
    + numbered_list(2, 0)
    + numbered_list(3, 0, '<lvlOverride ilvl="0"><startOverride val="5"/></lvlOverride>')
    + numbered_list(4, 0, f'<lvlOverride ilvl="0">{level(0, "第%1条", "japaneseCounting")}</lvlOverride>')
    + numbered_list(5, 1)
    + numbered_list(6, 2)
)
IN_FIRST_LIST = '<pPr><numPr><numId val="1"/></numPr></pPr>'
NUMBERED_STYLES = style("Section", IN_FIRST_LIST) + style("Clauses", IN_FIRST_LIST, "numbering")
LISTS = {
    "levels": ([item(1), item(1, 1), item(1, 2), item(1, 2)], ["Article I", "1.1", "(a)", "(b)"]),
    "restart below": ([item(1, 1), item(1, 1), item(1), item(1, 1)], ["1.1", "1.2", "Article II", "2.1"]),
    "no restart": ([item(1, 3), item(1), item(1, 3)], ["[1]", "Article II", "[2]"]),
    "shared definition": ([item(1), item(2)], ["Article I", "Article II"]),
    "own start": ([item(1), item(3), item(3)], ["Article I", "Article V", "Article VI"]),
    "own level": ([item(4), item(4)], ["第一条", "第二条"]),
    "list style": ([item(1), item(6)], ["Article I", "Article II"]),
    "paragraph style": ([item(1), paragraph("x", '<pStyle val="Section"/>')], ["Article I", "1.1"]),
    "no number": ([item(5), item(0), item(99)], ["", "", ""]),
    "deleted item": ([item(1, 0, "<del/>", f"<del>{run('y')}</del>"), item(1)], ["Article I"]),
    "hidden item": ([item(1, 0, "<vanish/>", run("y", "<vanish/>")), item(1)], ["Article II"]),
}


@pytest.mark.parametrize("case", LISTS)
def test_paragraphs_get_their_automatic_numbers(case: str) -> None:
    items, labels = LISTS[case]
    text = "\n\n".join(f"{label} x".strip() for label in labels)

    assert read("".join(items), numbering=NUMBERING, styles=NUMBERED_STYLES) == (text, set())


@pytest.mark.parametrize(
    ("number_format", "number", "text"),
    [
        ("lowerRoman", 1994, "mcmxciv"),
        ("upperLetter", 28, "BB"),
        ("decimalZero", 7, "07"),
        ("russianLower", 10, "к"),
        ("hebrew1", 15, "טו"),
        ("hebrew1", 121, "קכא"),
        ("arabicAbjad", 3, "ج"),
        ("hindiNumbers", 12, "१२"),
        ("chineseCounting", 12, "十二"),
        ("chineseCountingThousand", 1005, "一千零五"),
        ("japaneseCounting", 120, "百二十"),
        ("ganada", 3, "다"),
        ("upperRoman", 10**9, "1000000000"),
    ],
)
def test_numbers_are_written_in_their_format(number_format: str, number: int, text: str) -> None:
    assert format_number(number, number_format, Counter()) == text


def test_a_number_in_words_is_written_in_digits_and_counted() -> None:
    counts = Counter[Remark]()

    assert format_number(3, "ordinalText", counts) == "3"
    assert counts == {UNKNOWN_NUMBER_FORMAT: 1}


def test_a_number_that_only_word_can_draw_is_counted() -> None:
    assert read(paragraph(field("AUTONUM") + run("Scope"))) == ("Scope", {remarks.NUMBER_FIELD})
