"""Finds the article in a page of a web site, without the menus, teasers and comments around it.

trafilatura only chooses among the lines that we have written. It is given nothing but the visible text, and none of its
own text is learnt, so it can neither bring back hidden text nor change the notation. It overlooks some parts of an
article, such as the lead and tables, which are therefore added by their place.
"""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

import bisect
import html
import re
from dataclasses import dataclass
from typing import NamedTuple

from peers.documents.html.parsing import Page
from peers.documents.html.reader import MAX_TAGS, Rendering
from peers.documents.html.writer import count_characters

_PARTS_OF_SITES = "nav, aside, footer, #menu, .menu, #sidebar, .sidebar, #footer, .footer"
_WRITERS_OF_DOCUMENTS = re.compile(
    r"Microsoft (Word|Excel)|(Libre|Open)Office|pandoc|quarto|Docutils|Asciidoc|DocBook|mkdocs|Doxygen", re.IGNORECASE
)
_BOXES = frozenset("article aside body button center div fieldset figure footer form header main".split())
_TELLING_ATTRIBUTES = ("id", "class", "role", "itemprop", "href")
_LINE = re.compile(r"[^\n]+\n*")
_WORDS = re.compile(r"\S[^\n]*")
_SHINGLE_CHARACTERS = 20
_MIN_PROSE_CHARACTERS = 120
_MIN_MENU_LINKS = 3
# A larger page is a book rather than an article, and trafilatura's parser drops what is nested much deeper.
_MAX_CHARACTERS = 2**19
_MAX_DEPTH = 200


class _Place(NamedTuple):
    """The elements around some text."""

    box: int = 0
    """The number of the innermost one that groups paragraphs."""
    names: frozenset[str] = frozenset()
    depth: int = 0


@dataclass
class _Line:
    span: range
    text: str
    place: _Place = _Place()  # noqa: RUF009 - immutable
    characters: int = 0
    link_characters: int = 0
    """Those in links to other pages."""

    @property
    def is_link(self) -> bool:
        return 2 * self.link_characters > self.characters


def find_article(page: Page, rendering: Rendering) -> list[range]:
    """Return the positions of the article's lines, or none if the page is a document, all of whose text counts."""
    is_too_large = len(rendering.raw_text) > _MAX_CHARACTERS or len(rendering.tags) >= MAX_TAGS
    if is_too_large or not _may_belong_to_site(page):
        return []
    lines = _lines(rendering)
    menu_links = sum(line.is_link for line in lines) + len(page.tree.css("nav a[href]:not([href^='#'])"))
    if menu_links < _MIN_MENU_LINKS or any(line.place.depth > _MAX_DEPTH for line in lines):
        return []

    import trafilatura  # which documents, books and mail should not wait for

    extract = trafilatura.extract(_markup(rendering), include_comments=False) or ""
    return [line.span for line in _article_lines(lines, extract)]


def _may_belong_to_site(page: Page) -> bool:
    generators = [meta.attributes.get("content") or "" for meta in page.tree.css("meta[name=generator i]")]
    if any(_WRITERS_OF_DOCUMENTS.match(generator) for generator in generators):
        return False
    return page.has_script or page.tree.css_first(_PARTS_OF_SITES) is not None


def _lines(rendering: Rendering) -> list[_Line]:
    lines = [_Line(range(*line.span()), line[0]) for line in _LINE.finditer(rendering.raw_text)]
    starts = [line.span.start for line in lines]
    places = [_Place()]
    position = 0
    for number, tag in enumerate(rendering.tags):
        place = places[-1]
        for words in _WORDS.finditer(rendering.raw_text, position, tag.position):
            line = lines[bisect.bisect_right(starts, words.start()) - 1]
            characters = count_characters(words[0])
            line.place = line.place if line.characters else place
            line.characters += characters
            line.link_characters += characters if "a" in place.names else 0
        position = tag.position

        if tag.is_end:
            places.pop()
            continue
        name = tag.node.tag or ""
        is_local_link = name == "a" and (tag.node.attributes.get("href") or "#").startswith("#")
        names = place.names if is_local_link or place.depth > _MAX_DEPTH else place.names | {name}
        places.append(_Place(number if name in _BOXES else place.box, names, place.depth + 1))
    return lines


def _markup(rendering: Rendering) -> str:
    """Return HTML with only the visible elements and their visible text."""
    parts: list[str] = []
    position = 0
    for tag in rendering.tags:
        parts.append(html.escape(rendering.raw_text[position : tag.position]))
        position = tag.position
        if not tag.is_end:
            values = tag.node.attributes
            attributes = [f'{key}="{html.escape(values[key] or "")}"' for key in _TELLING_ATTRIBUTES if key in values]
            parts.append(f"<{tag.node.tag} {' '.join(attributes)}>")
        elif tag.node.tag != "br":
            parts.append(f"</{tag.node.tag}>")
    return "".join(parts)


def _article_lines(lines: list[_Line], extract: str) -> list[_Line]:
    """Return the lines that are in trafilatura's extract, and those that belong with them."""
    letters = _without_spaces(extract)
    shingles = {letters[start : start + _SHINGLE_CHARACTERS] for start in range(len(letters))}
    found = [number for number, line in enumerate(lines) if _is_mostly_in(shingles, line.text)]
    if not found:
        return []
    # A short line, such as "Contact", may also be in a menu, so it says nothing about the article's place.
    short_lines = {_without_spaces(line).lstrip("-") for line in extract.splitlines()}
    boxes = {lines[number].place.box for number in found}
    headlines = [number for number in range(found[0] + 1) if "h1" in lines[number].place.names]
    opening = range(headlines[-1] if headlines else found[0], found[:3][-1] + 1)
    inside = range(found[0], found[-1])

    kept = {opening.start, *found}
    if any("pre" in lines[number].place.names for number in inside):
        kept.update(inside)  # a page with code is usually a manual, whose notes and references all belong to it
    for number, line in enumerate(lines):
        is_lead = number in opening and line.characters >= _MIN_PROSE_CHARACTERS and "figure" not in line.place.names
        is_table = number in inside and not line.place.names.isdisjoint(("table", "dl"))
        belongs = is_lead or is_table or line.place.box in boxes
        if (belongs and not line.is_link) or _without_spaces(line.text) in short_lines:
            kept.add(number)
    return [lines[number] for number in sorted(kept)]


def _is_mostly_in(shingles: set[str], text: str) -> bool:
    """Return whether at least half of a line was extracted. trafilatura removes dates and formulas, for example."""
    letters = _without_spaces(text)
    ends = range(_SHINGLE_CHARACTERS, len(letters) + 1, _SHINGLE_CHARACTERS)
    found_count = sum(letters[end - _SHINGLE_CHARACTERS : end] in shingles for end in ends)
    return found_count > 0 and 2 * found_count >= len(ends)


def _without_spaces(text: str) -> str:
    return "".join(text.split())
