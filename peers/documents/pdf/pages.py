"""Reads one page: from its objects to the lines of text that its reader sees."""

import re
from collections import Counter

import pypdfium2 as pdfium

from peers.documents.limits import Budget
from peers.documents.pdf import indic, remarks
from peers.documents.pdf.annotations import read_annotations
from peers.documents.pdf.clusters import make_clusters
from peers.documents.pdf.fonts import identify_characters
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import UNKNOWN, Font, Glyph, read_glyphs
from peers.documents.pdf.lines import Line, make_lines
from peers.documents.pdf.objects import PageObjects, list_objects
from peers.documents.pdf.rendering import Renderer
from peers.documents.pdf.rows import make_rows
from peers.documents.pdf.rules import VerticalRules
from peers.documents.pdf.scripts import is_unspaced
from peers.documents.pdf.vertical import turn_vertical_text
from peers.documents.pdf.visibility import mark_visible
from peers.documents.pdf.words import find_shadowed
from peers.documents.remarks import Remark

_MIN_OUTLINED_TEXT_SHAPES = 20
"""A page without text that has this many shapes may show letters as outlines. With fewer it is taken for blank."""
_WORD = re.compile(r"\S+ ?")


def read_page(
    page: pdfium.PdfPage,
    redacted_lines: dict[int, list[Box]],
    unicode_fonts: set[str],
    budget: Budget,
    counts: Counter[Remark],
) -> list[Line]:
    """Return the visible lines of a page in the order of painting. This changes the loaded page, but not the file."""
    page.set_rotation(0)  # So that the rendering has the coordinates of the objects.
    objects = list_objects(page)
    glyphs = read_glyphs(page, objects, unicode_fonts)
    budget.spend(len(objects) + len(glyphs))
    annotations = read_annotations(page, redacted_lines)
    if annotations.with_text:
        counts[remarks.ANNOTATION_TEXT] += annotations.with_text
    if all(glyph.is_blank for glyph in glyphs):
        if _may_show_text(objects):
            counts[remarks.NO_TEXT] += 1
        return []

    unreadable_fonts = identify_characters(glyphs)
    found = mark_visible(Renderer(page), objects, annotations, glyphs)
    if _has_hidden_letters([glyph for glyph in glyphs if glyph.style.font not in unreadable_fonts]):
        found.add(remarks.HIDDEN)
    readable = _without_fonts(glyphs, unreadable_fonts)
    if len(readable) < len(glyphs):
        found.add(remarks.UNREADABLE_FONT)

    clusters = make_clusters(readable)
    budget.spend(sum(len(cluster.text) - 1 for cluster in clusters))
    turn_vertical_text(clusters)
    lines = make_lines(make_rows(clusters, VerticalRules(objects.shapes)))
    if any(line.is_overtyped for line in lines):
        found.add(remarks.OBSCURED)
    is_in_painted_order = any(indic.is_in_painted_order(line.text) for line in lines)
    if is_in_painted_order:
        found.add(remarks.GUESSED_ORDER)
    for line in lines:
        text = indic.move_early_vowels(line.text) if is_in_painted_order else line.text
        line.text = _without_unknown_characters(indic.compose_vowels(text), counts)
    counts.update(found)
    return [line for line in lines if line.text]


def _may_show_text(objects: PageObjects) -> bool:
    return bool(objects.pictures) or len(objects.shapes) >= _MIN_OUTLINED_TEXT_SHAPES


def _has_hidden_letters(glyphs: list[Glyph]) -> bool:
    """Return whether a letter or digit is hidden, other than the halo or shadow of a visible one."""
    hidden = [glyph for glyph in glyphs if not glyph.is_visible and glyph.text.isalnum()]
    visible = [glyph for glyph in glyphs if glyph.is_visible]
    return len(find_shadowed(hidden, visible)) < len(hidden)


def _without_fonts(glyphs: list[Glyph], fonts: set[Font]) -> list[Glyph]:
    """Return the glyphs in other fonts, or none if they are just scraps between the unreadable text."""
    if not fonts:
        return glyphs
    readable = [glyph for glyph in glyphs if glyph.style.font not in fonts or glyph.owner.marks.actual_text]
    return readable if 4 * len(readable) >= len(glyphs) else []


def _without_unknown_characters(text: str, counts: Counter[Remark]) -> str:
    """Leave out each word with an unknown character, since a model would learn it misspelt."""
    if UNKNOWN not in text:
        return text
    counts[remarks.UNKNOWN_CHARACTERS] += text.count(UNKNOWN)

    def clean(match: re.Match[str]) -> str:
        word = match[0]
        if UNKNOWN not in word:
            return word
        return word.replace(UNKNOWN, "") if any(map(is_unspaced, word)) else ""

    return _WORD.sub(clean, text).strip()
