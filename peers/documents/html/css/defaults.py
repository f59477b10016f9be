"""The style that an element has before a page's own rules: the browser's defaults, and attributes such as `bgcolor`."""

import re

from peers.documents.colours import BLACK
from peers.documents.html.css import values
from peers.documents.html.css.declarations import FONT_SIZE_KEYWORDS_PX, parse_value
from peers.documents.html.elements import Element

DEFAULT_SHEET = """
@namespace epub "http://www.idpf.org/2007/ops";

address, article, aside, blockquote, body, center, dd, details, dialog, dir, div, dl, dt, fieldset, figcaption, figure,
footer, form, h1, h2, h3, h4, h5, h6, header, hgroup, hr, html, legend, listing, main, menu, ol, p, plaintext, pre,
search, section, summary, ul, xmp, math[display=block] { display: block }
li { display: list-item }
table { display: table }
caption { display: table-caption }
thead, tbody, tfoot { display: table-row-group }
tr { display: table-row }
td, th { display: table-cell }
button, input, marquee, select, textarea { display: inline-block }

head, title, datalist, dialog:not([open]), [hidden]:not([hidden=until-found i], embed), [popover]:not(dialog[open]) {
    display: none
}
script, style, template, noscript, noembed, noframes, xml, epub\\:case { display: none !important }
/* Navigation, deletions and the readings of East Asian words are shown, but are no part of the text. */
nav, del, rt, rtc, rp { display: none !important }
/* Word's comments, which are no part of the text here either, although only some programs hide them. */
a.msocomanchor, div.msocomtxt, div[style*="mso-element:comment"] { mso-hide: all }
/* The page numbers of a printed edition stand in the middle of sentences. */
span[epub|type~=pagebreak], span[role=doc-pagebreak], span.pagenum { display: none !important }

/* KaTeX, MathJax and MediaWiki draw a formula from loose pieces, and keep the same formula as hidden MathML. */
.katex-html, mjx-math { display: none !important }
.katex-mathml, mjx-assistive-mml, .mwe-math-mathml-a11y { all: unset !important }
annotation, annotation-xml, mphantom, semantics > :not(:first-child), maction > :not(:first-child) { display: none }
/* Common libraries hide parts of a page until the reader scrolls to them. */
[data-aos], [data-sal], .wow, .elementor-invisible, .et-waypoint, .wpb_animate_when_almost_visible {
    opacity: 1 !important; visibility: inherit !important; transform: none !important
}

pre, listing, plaintext, textarea, xmp { white-space: pre }
s, strike { text-decoration: line-through }
sup, a[epub|type~=noteref], a[role=doc-noteref] { vertical-align: super }
sub { vertical-align: sub }
small, sub, sup { font-size: smaller }
big { font-size: larger }
h1 { font-size: 2em }
h2 { font-size: 1.5em }
a[href] { color: var(--link-of-body, #00e) }
mark { color: black; background-color: yellow }
button, dialog, input, select, textarea { color: black; background-color: white }
q::before { content: open-quote }
q::after { content: close-quote }
/* LibreOffice puts no space between a footnote's number and its text. */
a.sdfootnotesym::after, a.sdendnotesym::after { content: " " }

ol { list-style-type: decimal }
ul, menu, dir { list-style-type: disc }
bdo { unicode-bidi: bidi-override }
[dir=rtl] { direction: rtl }
[dir=ltr] { direction: ltr }
"""

QUIRKS_SHEET = "table { font-size: initial; line-height: initial; white-space: initial; text-indent: initial }"

_TAKE_BACKGROUND = ("body", "table", "thead", "tbody", "tfoot", "tr", "td", "th", "marquee")
_LIST_TYPES = {"1": "decimal", "a": "lower-alpha", "A": "upper-alpha", "i": "lower-roman", "I": "upper-roman"}
_FONT_SIZES = list(FONT_SIZE_KEYWORDS_PX)
_FONT_SIZE = re.compile(r"\s*([+-]?)(\d{1,9})")
_MAX_COLOUR_CHARACTERS = 128


def attribute_style(element: Element) -> str:
    """Return the declarations for which an element's presentational attributes stand."""
    attributes = element.attributes
    declarations: list[str] = []
    colour_attributes: dict[str, str] = {}
    if element.name in _TAKE_BACKGROUND:
        colour_attributes["bgcolor"] = "background-color"
        if attributes.get("background"):
            declarations.append("background-image: url(picture)")

    if element.name == "body":
        colour_attributes |= {"text": "color", "link": "--link-of-body"}
    elif element.name == "font":
        colour_attributes["color"] = "color"
        if size := _FONT_SIZE.match(attributes.get("size", "")):
            number = 3 + int(size[1] + size[2]) if size[1] else int(size[2])
            declarations.append(f"font-size: {_FONT_SIZES[max(1, min(7, number))]}")
        if face := re.sub(r"[^\w ]", "", attributes.get("face", "").partition(",")[0]).strip():
            declarations.append(f"font-family: '{face}'")
    elif element.name in ("ol", "ul", "li") and "type" in attributes:
        if attributes["type"] in _LIST_TYPES:
            declarations.append(f"list-style-type: {_LIST_TYPES[attributes['type']]}")
        elif attributes["type"].lower() in ("disc", "circle", "square", "none"):
            declarations.append("list-style-type: none")

    for attribute, name in colour_attributes.items():
        if colour := _legacy_colour(attributes.get(attribute, "")):
            declarations.append(f"{name}: {colour}")
    return ";".join(declarations)


def _legacy_colour(text: str) -> str:
    """Return the CSS for a colour in an attribute. The HTML standard makes a colour of any text, such as "ffffff"."""
    text = text.strip().lower()[:_MAX_COLOUR_CHARACTERS]
    if text in ("", "transparent"):
        return ""
    if re.fullmatch("[a-z]+|#[0-9a-f]{3}", text) and values.colour(parse_value(text)[0], BLACK) is not None:
        return text

    digits = re.sub("[^0-9a-f]", "0", text.removeprefix("#"))
    width = max(1, -(-len(digits) // 3))
    digits = digits.ljust(3 * width, "0")
    channels = [digits[start : start + width][-8:] for start in range(0, 3 * width, width)]
    while len(channels[0]) > 2 and all(channel.startswith("0") for channel in channels):
        channels = [channel[1:] for channel in channels]
    return "#" + "".join(channel[:2].zfill(2) for channel in channels)
