"""Writes a document as a web page, which Chromium prints to PDF, serialises as HTML and saves as a MIME message."""

import json
from pathlib import Path

from tests.lab.documents.content import Document, Line, Section
from tests.lab.documents.languages import READINGS
from tests.lab.documents.planting import Secrets
from tests.lab.screens.chromium import Browser

_TAGS = {"bold": "b", "raised": "sup", "lowered": "sub"}
_BLACK_PICTURE = "data:image/gif;base64,R0lGODlhAQABAIAAAAAAAAAAACH5BAAAAAAALAAAAAABAAEAAAICRAEAOw=="
_COVER = "position: absolute; left: -2px; top: -2px; width: calc(100% + 4px); height: calc(100% + 4px)"


def _styled(style: str) -> str:
    return f'<span style="{style}">SECRET</span>'


def _covered(cover: str) -> str:
    return f'<span style="position: relative; display: inline-block">SECRET{cover}</span>'


_WAYS = {
    "display: none": _styled("DISPLAY : NONE"),
    "hidden attribute": "<span hidden>SECRET</span>",
    "class": '<span class="internal">SECRET</span>',
    "child and attribute selector": '<span data-state="draft"><i>SECRET</i></span>',
    "important rule": '<span id="memo" style="display: inline">SECRET</span>',
    "media query": '<span class="narrow">SECRET</span>',
    "nested rule in a layer": '<span class="outer"><span class="inner">SECRET</span></span>',
    "visibility": _styled("visibility: hidden"),
    "opacity": _styled("opacity: 0"),
    "transparent text": _styled("color: rgba(0, 0, 0, 0)"),
    "white text": _styled("color: white"),
    "nearly white text": _styled("color: hsl(0 0% 99.5%)"),
    "colour from a variable": _styled("color: var(--paper)"),
    "black highlight": _styled("color: #000; background: #000"),
    "size of zero": _styled("font-size: 0"),
    "size of one pixel": _styled("font-size: 1px"),
    "scaled to nothing": _styled("display: inline-block; transform: scale(0)"),
    "off the page": _styled("position: absolute; top: -9999px"),
    "indented out of its box": _styled("display: inline-block; width: 2px; overflow: hidden; text-indent: -9999px"),
    "clipped": _styled("position: absolute; clip: rect(0, 0, 0, 0)"),
    "clip path": _styled("display: inline-block; clip-path: inset(50%)"),
    "box without height": _styled("display: inline-block; max-height: 0; overflow: hidden"),
    "under a black box": _covered(f'<span style="{_COVER}; background: black"></span>'),
    "under a white box": _covered(f'<span style="{_COVER}; background: white"></span>'),
    "under a picture": _covered(f'<img alt="" src="{_BLACK_PICTURE}" style="{_COVER}">'),
    "comment": "<!-- SECRET -->",
    "template": "<template>SECRET</template>",
    "script": '<script type="application/json">"SECRET"</script>',
    "hidden input": '<input type="hidden" value="SECRET">',
}
_HIDING_RULES = """
:root { --paper: #fff }
.internal, [data-state="draft"] > i { display: none }
#memo { display: none !important }
@media (min-width: 200px) { .narrow { display: none } }
@layer base { .outer { & .inner { display: none } } }
"""


class Writer(Browser):
    """A browser that saves the open page in three formats."""

    def save_as(self, source: Path, subject: str) -> dict[str, bytes]:
        """Return the content of each file by its ending."""
        self.open(source.as_uri(), 1000, 800)
        self.read("document.fonts.ready.then(() => true)")
        html = "<!DOCTYPE html>" + self.read("document.documentElement.outerHTML")
        pdf = self.pdf()
        # The title becomes the subject. The other formats have none, since it is not part of the page.
        self.read(f"document.title = {json.dumps(subject)}")
        message = self._call("Page.captureSnapshot", format="mhtml")["data"]
        return {"pdf": pdf, "html": html.encode(), "eml": message.encode()}


def web_page(document: Document, secrets: Secrets | None) -> str:
    """Return the source for Chromium, with secrets if there is a record for them."""
    language = document.language
    hidden = [] if secrets is None else [secrets.plant(way, markup) for way, markup in _WAYS.items()]
    count = len(document.sections)
    body = "\n".join(_section(section, hidden[index::count]) for index, section in enumerate(document.sections))
    font = f'font: 11pt "{language.font}", "Noto Sans"'
    rules = f"""
@page {{
  margin: 2.5cm 2cm;
  @top-center {{ content: "{document.running_head}"; {font} }}
  @bottom-center {{ content: counter(page); {font} }}
}}
body {{ {font}; text-align: justify; print-color-adjust: exact }}
@media print {{ body {{ columns: {document.columns}; column-gap: 0.8cm }} }}
h2 {{ font-size: 15pt }}
table {{ width: 100% }}
.notice {{ color: white; background: #102050 }}
{_HIDING_RULES}"""
    direction = "rtl" if language.is_right_to_left else "ltr"
    return (
        f'<!DOCTYPE html><html lang="{language.code}" dir="{direction}">'
        f'<head><meta charset="utf-8"><style>{rules}</style></head><body>{body}</body></html>'
    )


def _section(section: Section, secrets: list[str]) -> str:
    parts = [f"<h2>{section.heading}</h2>"]
    count = len(section.paragraphs)
    for index, line in enumerate(section.paragraphs):
        hidden = "".join(f"{secret} " for secret in secrets[index::count])
        # The second span of a line is the space after its first word.
        parts.append(f"<p>{_line(line[:2])}{hidden}{_line(line[2:])}</p>")

    parts.append(f'<ol start="{section.clauses[0].number}">')
    for clause in section.clauses:
        items = "".join(f"<li>{_line(item)}</li>" for item in clause.items)
        inner_list = f'<ol type="a">{items}</ol>' if items else ""
        parts.append(f"<li>{_line(clause.line)}{inner_list}</li>")
    parts.append(f'</ol><p class="notice">{_line(section.notice)}</p><table>')
    for row in section.table:
        cells = "".join(f"<td>{cell}</td>" for cell in row)
        parts.append(f"<tr>{cells}</tr>")
    parts.append("</table>")
    return "\n".join(parts)


def _line(line: Line) -> str:
    parts = []
    for span in line:
        if span.style == "plain":
            parts.append(span.text)
        elif span.style == "ruby":
            parts.append(f"<ruby>{span.text}<rt>{READINGS[span.text]}</rt></ruby>")
        else:
            tag = _TAGS[span.style]
            parts.append(f"<{tag}>{span.text}</{tag}>")
    return "".join(parts)
