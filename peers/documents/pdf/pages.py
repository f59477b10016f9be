"""Reads one page: from its objects to the lines of text that its reader sees."""

import re
from functools import partial

import pypdfium2 as pdfium

from peers.documents.limits import Budget
from peers.documents.pdf import indic, remarks
from peers.documents.pdf.annotations import read_annotations
from peers.documents.pdf.characters import Characters
from peers.documents.pdf.clusters import spell_clusters
from peers.documents.pdf.fonts import UNKNOWN, identify_characters
from peers.documents.pdf.glyphs import gather_glyphs
from peers.documents.pdf.letter_shapes import judge_fonts
from peers.documents.pdf.lines import Line, make_lines
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.rows import make_rows
from peers.documents.pdf.rules import VerticalRules
from peers.documents.pdf.scans import lacks_ocr
from peers.documents.pdf.screening import Screening
from peers.documents.pdf.scripts import is_unspaced
from peers.documents.pdf.structure import Structure
from peers.documents.pdf.vertical import turn_vertical_text
from peers.documents.pdf.visibility import Examination

_MIN_OUTLINED_TEXT_SHAPES = 20
"""A page without text that has this many shapes may show letters as outlines. With fewer it is taken for blank."""
_WORD = re.compile(r"\S+ ?")


def read_page(
    page: pdfium.PdfPage, index: int, structure: Structure, budget: Budget, findings: remarks.Findings
) -> list[Line]:
    """Return the visible lines of a page in the order of painting. This changes the loaded page, but not the file."""
    page.set_rotation(0)  # So that the rendering has the coordinates of the objects.
    objects = PageObjects(page)
    annotations = read_annotations(page, partial(structure.redacted_lines, index))
    findings.counts[remarks.ANNOTATION_TEXT] += annotations.with_text
    characters = Characters(page, objects) if len(objects.texts_T) else None
    budget.spend(1 + len(objects.addresses_N) + (0 if characters is None else len(characters.codes_N)))
    if characters is None or characters.is_blank_N.all():
        if len(objects.pictures) or len(objects.drawings) >= _MIN_OUTLINED_TEXT_SHAPES:
            findings.counts[remarks.NO_TEXT] += 1
        return []

    judge_fonts(characters, partial(structure.has_unicode_codes, index))
    screening = Screening(page, objects, characters, annotations, structure)
    examination = Examination(page, objects, characters, annotations, screening)
    is_visible, found = examination.find_visible(), examination.remarks
    is_hidden = ~is_visible & ~characters.is_blank_N
    if not found and lacks_ocr(page, objects, int((is_visible & ~characters.is_blank_N).sum())):
        found.add(remarks.NO_TEXT)
    is_readable = identify_characters(characters, objects) & (characters.sizes_T > 0)[characters.owners_N]
    findings.note_loss(remarks.HIDDEN, int(is_hidden.sum()))
    findings.note_loss(remarks.UNREADABLE_FONT, int((is_visible & ~is_readable).sum()))
    # ActualText may spell the letters that are covered.
    actual_texts = [marks.actual_text for marks in objects.marks_T]
    covered = {actual_texts[owner] for owner in set(characters.owners_N[is_hidden].tolist())}
    characters.keep(is_visible & is_readable)

    rules = VerticalRules(objects)
    clusters = gather_glyphs(characters, objects, screening.is_free_T, rules) if len(characters.codes_N) else []
    clusters = spell_clusters(clusters, [None if text in covered else text for text in actual_texts])
    budget.spend(max(sum(len(cluster.text) for cluster in clusters) - len(characters.codes_N), 0))
    turn_vertical_text(clusters)
    lines = make_lines(make_rows(clusters, rules))
    if any(line.is_overtyped for line in lines):
        found.add(remarks.OBSCURED)
    is_in_painted_order = indic.is_in_painted_order("\n".join([line.text for line in lines]))
    if is_in_painted_order:
        found.add(remarks.GUESSED_ORDER)
    for line in lines:
        if not line.text.isascii():
            text = indic.move_early_vowels(line.text) if is_in_painted_order else line.text
            line.text = _without_unknown_characters(indic.compose_vowels(text), findings)
    findings.counts.update(found)
    return [line for line in lines if line.text]


def _without_unknown_characters(text: str, findings: remarks.Findings) -> str:
    """Leave out each word with an unknown character, since a model would learn it misspelt."""
    if UNKNOWN not in text:
        return text

    def clean(match: re.Match[str]) -> str:
        word = match[0]
        if UNKNOWN not in word:
            return word
        return word.replace(UNKNOWN, "") if any(map(is_unspaced, word)) else ""

    cleaned = _WORD.sub(clean, text).strip()
    findings.note_loss(remarks.UNKNOWN_CHARACTERS, len(text) - len(cleaned), text.count(UNKNOWN))
    return cleaned
