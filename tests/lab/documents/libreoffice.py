"""Writes a document as flat OpenDocument text, which LibreOffice converts to PDF, DOCX and HTML."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.lab.documents.content import Clause, Document, Line, Section
from tests.lab.documents.languages import READINGS
from tests.lab.documents.planting import Secrets

FILTERS = {"pdf": "pdf", "docx": "docx:MS Word 2007 XML", "html": "html:HTML (StarWriter)"}
_CONVERSION_LIMIT_S = 600
_NAMESPACES = {
    **{
        name: f"urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"
        for name in ("office", "style", "text", "table", "config")
    },
    "draw": "urn:oasis:names:tc:opendocument:xmlns:drawing:1.0",
    "fo": "urn:oasis:names:tc:opendocument:xmlns:xsl-fo-compatible:1.0",
    "svg": "urn:oasis:names:tc:opendocument:xmlns:svg-compatible:1.0",
    "dc": "http://purl.org/dc/elements/1.1/",
    "ooo": "http://openoffice.org/2004/office",
}


def _span(style: str, content: str = "SECRET") -> str:
    return f'<text:span text:style-name="{style}">{content}</text:span>'


def _paragraph(content: str, style: str = "Standard") -> str:
    return f'<text:p text:style-name="{style}">{content}</text:p>'


def _covered(style: str) -> str:
    box = (
        f'<draw:rect text:anchor-type="paragraph" draw:z-index="1" draw:style-name="{style}" '
        'svg:x="0cm" svg:y="0cm" svg:width="7.5cm" svg:height="0.8cm"/>'
    )
    return _paragraph(f"{box}SECRET", "Boxed")


@dataclass(frozen=True)
class _Way:
    """A way to hide text. Some conversions would make it visible, so it is planted only for the other formats."""

    markup: str
    is_inline: bool = True
    formats: tuple[str, ...] = tuple(FILTERS)


_FOOTNOTE = (
    '<text:note text:note-class="footnote"><text:note-citation>1</text:note-citation>'
    f"<text:note-body>{_paragraph('SECRET')}</text:note-body></text:note>"
)
_DARK_CELL = (
    '<table:table><table:table-column/><table:table-row><table:table-cell table:style-name="BlackCell">'
    f"{_paragraph(_span('Black'))}</table:table-cell></table:table-row></table:table>"
)
_WAYS = {
    "hidden attribute": _Way(_span("Hidden"), formats=("pdf", "docx")),
    "hidden character style": _Way(_span("Internal"), formats=("pdf", "docx")),
    "inherited hidden style": _Way(_span("Confidential"), formats=("pdf", "docx")),
    "hidden paragraph style": _Way(_paragraph("SECRET", "Draft"), is_inline=False, formats=("pdf", "docx")),
    "note of a hidden footnote": _Way(_span("Hidden", _FOOTNOTE), formats=("docx",)),
    "tracked deletion": _Way('<text:change text:change-id="deletion"/>', formats=("docx",)),
    "comment": _Way(f"<office:annotation>{_paragraph('SECRET')}</office:annotation>"),
    "white text": _Way(_span("White")),
    "nearly white text": _Way(_span("NearlyWhite")),
    "white character style": _Way(_span("Blank")),
    "black highlight": _Way(_span("Redacted")),
    "colour of the paragraph": _Way(_paragraph(_span("Navy"), "Notice"), is_inline=False),
    "colour of the cell": _Way(_DARK_CELL, is_inline=False),
    "size of one point": _Way(_span("Tiny")),
    "under a black box": _Way(_covered("BlackBox"), is_inline=False, formats=("pdf", "docx")),
    "under a white box": _Way(_covered("WhiteBox"), is_inline=False, formats=("pdf", "docx")),
}
_DELETION = (
    '<text:tracked-changes><text:changed-region text:id="deletion"><text:deletion><office:change-info>'
    "<dc:creator>Editor</dc:creator><dc:date>2020-01-01T00:00:00</dc:date></office:change-info>"
    f"{_paragraph('SECRET')}</text:deletion></text:changed-region></text:tracked-changes>"
)


def convert(sources: list[Path], ending: str, folder: Path, profile: Path) -> None:
    """Convert all sources in one call, because LibreOffice takes longer to start than to convert a file."""
    command = ["soffice", f"-env:UserInstallation={profile.as_uri()}", "--headless", "--convert-to", FILTERS[ending]]
    subprocess.run(
        [*command, "--outdir", folder, *sources], check=True, capture_output=True, timeout=_CONVERSION_LIMIT_S
    )


def flat_odt(document: Document, ending: str, secrets: Secrets | None) -> str:
    """Return the source for a conversion to the format with this ending, with secrets if there is a record for them."""
    ways = {name: way for name, way in _WAYS.items() if secrets is not None and ending in way.formats}
    inline: list[str] = []
    blocks: list[str] = []
    changes = ""
    properties = ""
    if secrets is not None:
        for name, way in ways.items():
            (inline if way.is_inline else blocks).append(secrets.plant(name, way.markup))
        if "tracked deletion" in ways:
            changes = secrets.plant("tracked deletion", _DELETION)
        properties = secrets.plant("file properties", "<dc:description>SECRET</dc:description>")

    count = len(document.sections)
    body = "".join(
        _section(section, inline[index::count], blocks[index::count]) for index, section in enumerate(document.sections)
    )
    namespaces = " ".join(f'xmlns:{prefix}="{address}"' for prefix, address in _NAMESPACES.items())
    return (
        f'<?xml version="1.0" encoding="UTF-8"?><office:document {namespaces} office:version="1.3" '
        'office:mimetype="application/vnd.oasis.opendocument.text">'
        f"<office:meta>{properties}</office:meta>"
        f"<office:styles>{_named_styles(document)}</office:styles>"
        f"<office:automatic-styles>{_direct_formatting(document)}</office:automatic-styles>"
        f"<office:master-styles>{_master_page(document, ending)}</office:master-styles>"
        f"<office:body><office:text>{changes}{body}</office:text></office:body></office:document>"
    )


def _section(section: Section, inline_secrets: list[str], block_secrets: list[str]) -> str:
    parts = [f'<text:h text:style-name="Heading" text:outline-level="1">{section.heading}</text:h>']
    count = len(section.paragraphs)
    for index, line in enumerate(section.paragraphs):
        hidden = "".join(f"{secret} " for secret in inline_secrets[index::count])
        # The second span of a line is the space after its first word.
        parts.append(_paragraph(_line(line[:2]) + hidden + _line(line[2:])))
        parts += block_secrets[index::count]

    clauses = "".join(_clause(clause) for clause in section.clauses)
    parts.append(f'<text:list text:style-name="Clauses" text:continue-numbering="true">{clauses}</text:list>')
    parts.append(_paragraph(_line(section.notice), "Notice"))

    parts.append('<table:table><table:table-column table:number-columns-repeated="2"/>')
    for row in section.table:
        cells = "".join(f"<table:table-cell>{_paragraph(cell, 'Cell')}</table:table-cell>" for cell in row)
        parts.append(f"<table:table-row>{cells}</table:table-row>")
    parts.append("</table:table>")
    return "".join(parts)


def _clause(clause: Clause) -> str:
    items = "".join(f"<text:list-item>{_paragraph(_line(item))}</text:list-item>" for item in clause.items)
    inner_list = f"<text:list>{items}</text:list>" if items else ""
    return f"<text:list-item>{_paragraph(_line(clause.line))}{inner_list}</text:list-item>"


def _line(line: Line) -> str:
    parts = []
    for span in line:
        if span.style == "plain":
            parts.append(span.text)
        elif span.style == "ruby":
            base = f"<text:ruby-base>{span.text}</text:ruby-base>"
            reading = f"<text:ruby-text>{READINGS[span.text]}</text:ruby-text>"
            parts.append(f'<text:ruby text:style-name="Ruby">{base}{reading}</text:ruby>')
        else:
            parts.append(_span(span.style, span.text))
    return "".join(parts)


def _style(name: str, family: str, *, parent: str = "", text: str = "", other: str = "") -> str:
    """Return a style. `text` has the attributes of its characters, and `other` those of its family."""
    inheritance = f' style:parent-style-name="{parent}"' if parent else ""
    properties = f"<style:{family}-properties {other}/>" if other else ""
    if text:
        properties += f"<style:text-properties {text}/>"
    return f'<style:style style:name="{name}" style:family="{family}"{inheritance}>{properties}</style:style>'


def _for_all_scripts(attribute: str, value: str) -> str:
    """OpenDocument has separate attributes for Western, East Asian and complex scripts."""
    return f'fo:{attribute}="{value}" style:{attribute}-asian="{value}" style:{attribute}-complex="{value}"'


def _direction(document: Document) -> str:
    return 'style:writing-mode="rl-tb"' if document.language.is_right_to_left else 'style:writing-mode="lr-tb"'


def _named_styles(document: Document) -> str:
    language = document.language
    code, _, country = language.code.partition("-")
    is_western = language.script in ("Latin", "Cyrillic", "Greek")
    if is_western:
        font = f'fo:font-family="{language.font}" fo:language="{code}" fo:country="{country}"'
    else:
        group = "asian" if "CJK" in language.font else "complex"
        font = (
            f'fo:font-family="Noto Sans" style:font-family-{group}="{language.font}" '
            f'style:language-{group}="{code}" style:country-{group}="{country}"'
        )

    body_font = f"{font} {_for_all_scripts('font-size', '11pt')}"
    body_layout = f'fo:margin-bottom="0.2cm" fo:text-align="justify" {_direction(document)}'
    heading_font = f"{_for_all_scripts('font-size', '15pt')} {_for_all_scripts('font-weight', 'bold')}"
    levels = "".join(
        f'<text:list-level-style-number text:level="{level}" style:num-suffix="." style:num-format="{label}">'
        f'<style:list-level-properties text:space-before="{0.8 * (level - 1)}cm" text:min-label-width="0.8cm" '
        'text:min-label-distance="0.2cm"/></text:list-level-style-number>'
        for level, label in ((1, "1"), (2, "a"))
    )
    styles = [
        _style("Standard", "paragraph", text=body_font, other=body_layout),
        _style("Heading", "paragraph", parent="Standard", text=heading_font, other='fo:margin-top="0.4cm"'),
        _style("Margin", "paragraph", parent="Standard", other='fo:text-align="center"'),
        _style("Cell", "paragraph", parent="Standard"),
        _style(
            "Notice", "paragraph", parent="Standard", text='fo:color="#ffffff"', other='fo:background-color="#102050"'
        ),
        _style("Boxed", "paragraph", parent="Standard", other='fo:margin-bottom="0.6cm" style:writing-mode="lr-tb"'),
        _style("Draft", "paragraph", parent="Standard", text='text:display="none"'),
        _style("Internal", "text", text='text:display="none"'),
        _style("Confidential", "text", parent="Internal", text='fo:font-style="italic"'),
        _style("Blank", "text", text='fo:color="#ffffff"'),
        f'<text:list-style style:name="Clauses">{levels}</text:list-style>',
    ]
    return "".join(styles)


def _direct_formatting(document: Document) -> str:
    box = (
        'draw:stroke="none" draw:fill="solid" style:wrap="run-through" style:run-through="foreground" '
        'style:vertical-pos="from-top" style:vertical-rel="paragraph" '
        'style:horizontal-pos="left" style:horizontal-rel="paragraph"'
    )
    page = (
        '<style:page-layout style:name="A4"><style:page-layout-properties fo:page-width="21cm" fo:page-height="29.7cm" '
        f'fo:margin="2cm" {_direction(document)}>'
        f'<style:columns fo:column-count="{document.columns}" fo:column-gap="0.8cm"/></style:page-layout-properties>'
        '<style:header-style><style:header-footer-properties fo:margin-bottom="0.5cm"/></style:header-style>'
        '<style:footer-style><style:header-footer-properties fo:margin-top="0.5cm"/></style:footer-style>'
        "</style:page-layout>"
    )
    styles = [
        _style("bold", "text", text=_for_all_scripts("font-weight", "bold")),
        _style("raised", "text", text='style:text-position="super 58%"'),
        _style("lowered", "text", text='style:text-position="sub 58%"'),
        _style("Ruby", "ruby", other='style:ruby-align="center" style:ruby-position="above"'),
        _style("Hidden", "text", text='text:display="none"'),
        _style("White", "text", text='fo:color="#ffffff"'),
        _style("NearlyWhite", "text", text='fo:color="#fefefd"'),
        _style("Black", "text", text='fo:color="#000000"'),
        _style("Navy", "text", text='fo:color="#102050"'),
        _style("Redacted", "text", text='fo:color="#000000" fo:background-color="#000000"'),
        _style("Tiny", "text", text=_for_all_scripts("font-size", "1pt")),
        _style("BlackCell", "table-cell", other='fo:background-color="#000000"'),
        _style("BlackBox", "graphic", other=f'{box} draw:fill-color="#000000"'),
        _style("WhiteBox", "graphic", other=f'{box} draw:fill-color="#ffffff"'),
    ]
    return "".join(styles) + page


def _master_page(document: Document, ending: str) -> str:
    margins = ""
    # An HTML page would show the running head once, as ordinary text.
    if ending != "html":
        head = _paragraph(document.running_head, "Margin")
        foot = _paragraph('<text:page-number text:select-page="current">1</text:page-number>', "Margin")
        margins = f"<style:header>{head}</style:header><style:footer>{foot}</style:footer>"
    return f'<style:master-page style:name="Standard" style:page-layout-name="A4">{margins}</style:master-page>'
