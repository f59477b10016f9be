"""Makes small Word documents from pieces of XML, and reads them."""

import io
import re
import zipfile
from collections import Counter

from peers.documents.docx import docx_text
from peers.documents.remarks import Remark

_STANDARD = "http://schemas.openxmlformats.org"
_WORD_2010 = "http://schemas.microsoft.com/office/word/2010"
_NAMESPACES = {
    "w": f"{_STANDARD}/wordprocessingml/2006/main",
    "m": f"{_STANDARD}/officeDocument/2006/math",
    "a": f"{_STANDARD}/drawingml/2006/main",
    "pic": f"{_STANDARD}/drawingml/2006/picture",
    "wp": f"{_STANDARD}/drawingml/2006/wordprocessingDrawing",
    "mc": f"{_STANDARD}/markup-compatibility/2006",
    "w14": f"{_WORD_2010}/wordml",
    "wps": f"{_WORD_2010}/wordprocessingShape",
    "v": "urn:schemas-microsoft-com:vml",
    "other": "urn:example",
}
EMUS_PER_POINT = 12_700


def word_parts(body: str, background: str = "", **parts: str) -> dict[str, str]:
    """Return the parts of a document by name. Each keyword gives the content of a part, such as `styles`.

    Elements and attributes without a prefix are in Word's namespace, so the tests can leave out "w:".
    """
    declarations = " ".join(f'xmlns:{prefix}="{uri}"' for prefix, uri in _NAMESPACES.items())
    files = {
        "_rels/.rels": _relationships({"officeDocument": "word/document.xml"}),
        "word/_rels/document.xml.rels": _relationships({kind: f"{kind}.xml" for kind in parts}),
    }
    for kind, content in {**parts, "document": f"{background}<body>{body}</body>"}.items():
        prefixed = re.sub(r"<(/?)(\w+)((?: [^<>]*)?/?)>", _with_prefixes, content)
        files[f"word/{kind}.xml"] = f"<w:{kind} {declarations}>{prefixed}</w:{kind}>"
    return files


def _with_prefixes(tag: re.Match[str]) -> str:
    attributes = re.sub(r' (\w+)="', r' w:\1="', tag[3])
    return f"<{tag[1]}w:{tag[2]}{attributes}>"


def _relationships(targets: dict[str, str]) -> str:
    kinds = f"{_STANDARD}/officeDocument/2006/relationships"
    entries = "".join(f'<Relationship Type="{kinds}/{kind}" Target="{name}"/>' for kind, name in targets.items())
    return f'<Relationships xmlns="{_STANDARD}/package/2006/relationships">{entries}</Relationships>'


def zipped(files: dict[str, str]) -> io.BytesIO:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    file.seek(0)
    return file


def read_parts(files: dict[str, str]) -> tuple[str, set[Remark]]:
    counts = Counter[Remark]()
    return docx_text(zipped(files), counts), set(+counts)


def read(body: str, **parts: str) -> tuple[str, set[Remark]]:
    """Return the text of a document with this body, and the remarks on it."""
    return read_parts(word_parts(body, **parts))


def run(text: str, properties: str = "") -> str:
    return f"<r><rPr>{properties}</rPr><t>{text}</t></r>"


def paragraph(content: str, properties: str = "") -> str:
    """Return a paragraph. Content that is not XML becomes its only run."""
    return f"<p><pPr>{properties}</pPr>{content if content.startswith('<') else run(content)}</p>"


def style(style_id: str, content: str, kind: str = "paragraph") -> str:
    return f'<style type="{kind}" styleId="{style_id}">{content}</style>'


def cell(content: str, properties: str = "") -> str:
    return f"<tc><tcPr>{properties}</tcPr>{content if content.startswith('<') else paragraph(content)}</tc>"


def row(*cells: str, properties: str = "") -> str:
    return f"<tr><trPr>{properties}</trPr>{''.join(cells)}</tr>"


def table(*rows: str, properties: str = "") -> str:
    return f"<tbl><tblPr>{properties}</tblPr><tblGrid/>{''.join(rows)}</tbl>"


def field(code: str, result: str | None = None, form: str = "") -> str:
    """Return a field. Its code may be XML, and its result is."""
    code_runs = code if code.startswith("<") else f"<r><instrText>{code}</instrText></r>"
    result_runs = "" if result is None else f'<r><fldChar fldCharType="separate"/></r>{result}'
    begin = f'<r><fldChar fldCharType="begin">{form}</fldChar></r>'
    return f'{begin}{code_runs}{result_runs}<r><fldChar fldCharType="end"/></r>'


def shape(
    content: str = "",
    *,
    fill: str = "",
    size_pt: tuple[int, int] = (200, 100),
    left_pt: int = 0,
    wrap: str = "wrapSquare",
    behind: int = 0,
    hidden: int = 0,
) -> str:
    """Return a run with a floating rectangle, which is a text box if it has content."""
    width, height = (side * EMUS_PER_POINT for side in size_pt)
    offset = f"<wp:posOffset>{left_pt * EMUS_PER_POINT}</wp:posOffset>"
    solid_fill = f'<a:solidFill><a:srgbClr val="{fill}"/></a:solidFill>' if fill else "<a:noFill/>"
    box = f"<wps:txbx><txbxContent>{content}</txbxContent></wps:txbx>" if content else ""
    return (
        f'<r><drawing><wp:anchor behindDoc="{behind}"><wp:positionH relativeFrom="page">{offset}</wp:positionH>'
        f'<wp:extent cx="{width}" cy="{height}"/><wp:{wrap}/><wp:docPr hidden="{hidden}" descr="secret"/>'
        f'<a:graphic><a:graphicData uri="{_NAMESPACES["wps"]}"><wps:wsp><wps:spPr>{solid_fill}</wps:spPr>{box}'
        "</wps:wsp></a:graphicData></a:graphic></wp:anchor></drawing></r>"
    )
