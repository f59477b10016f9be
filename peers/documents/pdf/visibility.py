"""Decides which glyphs of a page its reader sees."""

import itertools
import re

from peers.documents.colours import is_legible_size, is_placeholder_font
from peers.documents.pdf import remarks
from peers.documents.pdf.annotations import Annotations
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import Glyph
from peers.documents.pdf.ink import Ink, measure_ink
from peers.documents.pdf.legibility import judge_legibility
from peers.documents.pdf.missing_fonts import find_unobstructed, may_lack_font
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.rendering import Renderer, hide
from peers.documents.pdf.scans import find_ocr_layer
from peers.documents.remarks import Remark

_BLOCK = re.compile("[\u2580-\u2593\u25a0\u25ac\u25ae\u25fc\u2b1b]")
"""Filled rectangles. Some people type these over a name, so they count as shapes that can cover text."""
_MAX_CONDENSATION = 2.5


def mark_visible(
    renderer: Renderer, objects: PageObjects, annotations: Annotations, glyphs: list[Glyph]
) -> set[Remark]:
    """Set `is_visible` of each glyph, and return the remarks on what is uncertain."""
    inked = [glyph for glyph in glyphs if not glyph.is_blank]
    owners_of_text = {glyph.owner for glyph in inked if not _BLOCK.match(glyph.text)}
    owners_of_blocks = {glyph.owner for glyph in inked} - owners_of_text
    hide(owner for owner in objects.texts.values() if owner not in owners_of_blocks)
    background = renderer.render()

    unpainted_owners = {owner for owner in owners_of_text if owner.is_unpainted_text()}
    legible = [glyph for glyph in inked if glyph.owner in owners_of_text and _is_legible(glyph, renderer.bounds)]
    painted = [glyph for glyph in legible if glyph.owner not in unpainted_owners or glyph.owner.copies]
    ink = measure_ink(renderer, background, painted)
    without_font = [glyph for glyph in painted if ink[glyph] is not Ink.MOST and may_lack_font(glyph)]
    for glyph in find_unobstructed(renderer, background, objects, annotations.drawn, without_font):
        ink[glyph] = Ink.MOST
    visible = _settle_partly_seen(painted, ink)

    unseen = [glyph for glyph in legible if glyph not in visible]
    recognised, found = find_ocr_layer(renderer, background, objects, unseen, len(visible))
    with_own_ink = visible.difference(without_font)
    drawn = [glyph for glyph in painted if glyph in with_own_ink]
    legibility = judge_legibility(renderer, background, objects, owners_of_text, drawn)
    if legibility.is_uncertain:
        found.add(remarks.OBSCURED)

    visible -= legibility.illegible
    visible.update(recognised)
    visible.update(glyph for glyph in inked if glyph.owner in owners_of_blocks and _is_legible(glyph, renderer.bounds))
    visible -= renderer.glyphs_in(annotations.covers, inked)
    if visible & renderer.glyphs_in(annotations.possible_covers, inked):
        found.add(remarks.MAYBE_HIDDEN)

    for glyph in inked:
        glyph.is_visible = glyph in visible
    _settle_blanks(glyphs)
    return found


def _is_legible(glyph: Glyph, page: Box) -> bool:
    style = glyph.style
    if is_placeholder_font(style.font.name):
        return False
    return is_legible_size(min(style.size, style.em_width * _MAX_CONDENSATION)) and page.holds_centre_of(glyph.ink)


def _settle_partly_seen(glyphs: list[Glyph], ink: dict[Glyph, Ink]) -> set[Glyph]:
    """Return the visible glyphs. Faint punctuation and a single doubtful letter count if their neighbours are seen."""
    visible: set[Glyph] = set()
    for is_seen, members in itertools.groupby(glyphs, key=lambda glyph: ink[glyph] is Ink.MOST):
        run = list(members)
        letters = [glyph for glyph in run if glyph.text.isalnum()]
        is_doubtful = len(letters) <= 1 and all(ink[glyph] is Ink.PART for glyph in letters)
        has_ink = len(run) == 1 or any(ink[glyph] is Ink.PART for glyph in run)
        if is_seen or (is_doubtful and has_ink and len(run) < len(glyphs)):
            visible.update(run)
    return visible


def _settle_blanks(glyphs: list[Glyph]) -> None:
    """Hide the spaces within hidden text, which could otherwise split the visible words in the same place."""
    runs = [list(members) for _, members in itertools.groupby(glyphs, key=lambda glyph: glyph.is_blank)]
    for index, run in enumerate(runs):
        if run[0].is_blank:
            follows_visible = index > 0 and runs[index - 1][-1].is_visible
            precedes_visible = index + 1 < len(runs) and runs[index + 1][0].is_visible
            for glyph in run:
                glyph.is_visible = (follows_visible or precedes_visible) and is_legible_size(glyph.style.size)
