"""The reader of Word documents accepts both kinds of OOXML, keeps its limits, and survives any arrangement of XML."""

import random
import re
import tracemalloc
from collections import Counter

import pytest

from peers.documents import archive
from peers.documents.docx import docx_text, elements
from peers.documents.limits import RefusedError
from tests.unit.peers.documents.docx.word_files import (
    cell,
    field,
    paragraph,
    read,
    read_parts,
    row,
    run,
    shape,
    style,
    table,
    word_parts,
    zipped,
)

FRACTION = "<m:oMath><m:f><m:num><m:r><m:t>1</m:t></m:r></m:num><m:den><m:r><m:t>2</m:t></m:r></m:den></m:f></m:oMath>"
BOX = shape(paragraph("Box"), fill="EEEEEE")
BOX_STORED_TWICE = (
    f"<mc:AlternateContent><mc:Choice>{BOX}</mc:Choice><mc:Fallback>{BOX}</mc:Fallback></mc:AlternateContent>"
)
SAMPLE = word_parts(
    paragraph(run("Half is ") + FRACTION + run("secret", '<rStyle val="Hidden"/>') + BOX_STORED_TWICE)
    + paragraph(f"<del>{run('secret')}</del>" + field("REF a", run("Item")), '<numPr><numId val="1"/></numPr>')
    + table(
        row(cell("a", '<shd val="pct10" fill="FFFF00"/>'), cell(paragraph(run("b", '<sz val="20"/>')))),
        row(cell("secret"), properties="<del/>"),
        row(cell("secret"), properties='<trHeight val="400" hRule="exact"/>'),
        properties='<tblStyle val="Grid"/><tblLook val="01E0"/>',
    ),
    styles=style("Hidden", "<rPr><vanish/></rPr>", "character")
    + style("Grid", '<tblStylePr type="lastRow"><rPr><vanish/></rPr></tblStylePr>', "table"),
    numbering='<abstractNum abstractNumId="0"><lvl ilvl="0"><start val="1"/><numFmt val="upperLetter"/>'
    '<lvlText val="%1."/></lvl></abstractNum><num numId="1"><abstractNumId val="0"/></num>',
)
SAMPLE_TEXT = "Half is 1/2\n\nBox\n\nA. Item\n\na\tb"


def test_strict_ooxml_gives_the_same_text() -> None:
    transitional = re.compile(r"http://schemas.openxmlformats.org/(wordprocessingml|officeDocument|drawingml)/2006")
    strict = {name: transitional.sub(r"http://purl.oclc.org/ooxml/\1", xml) for name, xml in SAMPLE.items()}

    assert read_parts(strict) == (SAMPLE_TEXT, set())


def test_the_case_of_a_parts_name_does_not_matter() -> None:
    assert read_parts({name.upper(): xml for name, xml in SAMPLE.items()}) == (SAMPLE_TEXT, set())


@pytest.mark.parametrize("chunk_bytes", [1, 7, 100, 2**16])
def test_the_text_does_not_depend_on_how_far_the_parser_is_ahead(
    chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive, "_CHUNK_BYTES", chunk_bytes)

    assert read_parts(SAMPLE) == (SAMPLE_TEXT, set())


def peak_memory_bytes(body: str) -> int:
    file = zipped(word_parts(body))
    tracemalloc.start()
    try:
        docx_text(file, Counter())
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("container", ["<p>{}</p>", "<tbl><tr><tc><p>{}</p></tc></tr></tbl>", "<p><del>{}</del></p>"])
def test_memory_does_not_grow_with_the_markup(container: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "_CHUNK_BYTES", 2**11)
    hidden_run = run("x", "<vanish/>")

    small, large = (peak_memory_bytes(container.format(hidden_run * count)) for count in (100, 1000))

    assert large < 2 * small


def test_a_long_chain_of_styles_is_followed() -> None:
    chain = "".join(style(f"s{number}", f'<basedOn val="s{number + 1}"/>') for number in range(2000))
    styles = chain + style("s2000", "<rPr><vanish/></rPr>")

    assert read(paragraph("secret", '<pStyle val="s0"/>'), styles=styles) == ("", set())


def test_an_enormous_equation_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elements, "MAX_LOADED_ELEMENTS", 1000)

    with pytest.raises(RefusedError, match="more than 1,000 elements"):
        read(paragraph(f"<m:oMath>{'<m:r/>' * 20_000}</m:oMath>"))


def test_deeply_nested_fields_are_refused() -> None:
    with pytest.raises(RefusedError, match="fields are nested more than 1,000 deep"):
        read(paragraph('<r><fldChar fldCharType="begin"/></r>' * 1001))


def test_any_well_formed_xml_gives_text() -> None:
    rng = random.Random(1)
    names = sorted({name for xml in SAMPLE.values() for name in re.findall(r"<(\w+:\w+)", xml)} - {"w:document"})
    values = ["", "0", "-1", "9" * 30, "1e9", "nan", "12pt", "50%", "FFFFFF", "%9", "exact", "begin", "end", "٣"]

    def changed_value(attribute: re.Match[str]) -> str:
        return f'{attribute[1]}"{rng.choice(values)}"' if rng.random() < 0.2 else attribute[0]

    for _ in range(200):
        old_name, new_name = rng.sample(names, 2)
        parts = dict(SAMPLE)
        for part in ("word/document.xml", "word/styles.xml", "word/numbering.xml"):
            renamed = re.sub(rf"(</?){old_name}\b", rf"\g<1>{new_name}", parts[part])
            parts[part] = re.sub(r'( (?!xmlns)[\w:]+=)"[^"]*"', changed_value, renamed)

        text, _ = read_parts(parts)

        assert len(text) < 200
