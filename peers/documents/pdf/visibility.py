"""Decides which characters their reader sees, for the text objects in which `screening` has found something suspect.

Shapes: N characters of the page, G glyphs of suspects, T text objects, E the four edges of a box.
"""

from dataclasses import dataclass, field

import numpy as np
import pypdfium2 as pdfium

from peers.documents.pdf.annotations import Annotations
from peers.documents.pdf.bulk import Floats, Integers, Mask, has_neighbour
from peers.documents.pdf.characters import Characters, decode
from peers.documents.pdf.geometry import are_centred_in, find_overlaps
from peers.documents.pdf.ink import Renderings, measure_ink
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.remarks import MAYBE_HIDDEN, OBSCURED, OCR_LAYER
from peers.documents.pdf.rendering import Image, Renderer
from peers.documents.pdf.scans import find_patches, find_printed, is_pictured, measure_paper
from peers.documents.pdf.screening import Screening
from peers.documents.remarks import Remark

_PIXELS_PER_POINT = 2.0
_MAX_GROUPS = 8
"""Where more texts overlap, the last ones are left out, since nobody can read such a pile."""
_BATCH_GLYPHS = 1024
_OBSCURED_SHARE = 0.12
"""An underline takes less of a letter than this, and a line through its middle usually more."""
_HIDDEN_SHARE = 0.6
_MIN_OBSCURED_LETTERS = 3
"""The rules of tables and charts often cross one or two letters of a word."""
_MIN_WATERMARK_PT = 36
_MIN_ALIKE_LETTERS = 5
_MAIN_TEXT_RATIO = 2
_MIN_BLOT_EM = 0.3
"""Smaller or narrower letters are plain strokes or dots in ordinary fonts too, such as the Arabic alef and zero."""
_STROKE_LETTERS = [*map(ord, "Il1i\u0131\u0399\u0406")]
"""These are plain strokes that very heavy fonts make wider still."""


@dataclass
class Examination:
    page: pdfium.PdfPage
    objects: PageObjects
    characters: Characters
    annotations: Annotations
    screening: Screening
    remarks: set[Remark] = field(default_factory=set[Remark])
    """On the text that is taken for visible, although that is uncertain."""

    def find_visible(self) -> Mask:
        """Return which characters are seen."""
        owners_N, is_blank_N = self.characters.owners_N, self.characters.is_blank_N
        is_visible_N = ~self.screening.is_suspect_T[owners_N]
        is_legible_N = self.screening.is_legible_T[owners_N]
        glyphs_G = np.flatnonzero(~is_visible_N & ~is_blank_N & is_legible_N)
        if len(glyphs_G):
            is_visible_N[glyphs_G] = self._examine(glyphs_G, int(is_visible_N.sum()))
        # The spaces within hidden text could split the visible words in the same place.
        return is_visible_N | (is_blank_N & is_legible_N & has_neighbour(is_visible_N & ~is_blank_N))

    def _examine(self, glyphs_G: Integers, plain_count: int) -> Mask:
        objects, characters = self.objects, self.characters
        owners_G, inks_GE = characters.owners_N[glyphs_G], characters.read_inks(glyphs_G)
        page_box = np.array([self.page.get_bbox()], dtype=np.float64)
        fills_page = is_pictured(self.page, objects)  # A scan is judged as a whole.
        areas = page_box if fills_page else objects.bounds_NE[objects.texts_T[np.unique(owners_G)]]
        renderer = Renderer(self.page, objects, areas, _PIXELS_PER_POINT)
        nearby = np.unique(find_overlaps(areas, objects.bounds_NE)[1])
        is_seen_G = self._judge_ink(glyphs_G, inks_GE, *self._measure(renderer, nearby, owners_G, inks_GE))

        unseen = np.flatnonzero(~is_seen_G & are_centred_in(inks_GE, objects.bounds_NE[objects.pictures]))
        if len(unseen):
            unseen = glyphs_G[unseen[~are_centred_in(inks_GE[unseen], find_patches(objects))]]
            image = renderer.render(np.intersect1d(nearby, objects.drawings))
            seen_count = plain_count + int(is_seen_G.sum())
            is_seen_G |= np.isin(glyphs_G, self._find_ocr_layer(renderer, image, unseen, seen_count))
        is_seen_G &= are_centred_in(inks_GE, page_box) & ~are_centred_in(inks_GE, np.array(self.annotations.covers))
        if are_centred_in(inks_GE[is_seen_G], np.array(self.annotations.possible_covers)).any():
            self.remarks.add(MAYBE_HIDDEN)
        return is_seen_G

    def _measure(self, renderer: Renderer, shown: Integers, owners_G: Integers, inks_GE: Floats) -> tuple[Floats, Mask]:
        """Return what `measure_ink` does, after rendering the texts in groups within which none overlap.

        Rendered together, a covered word would pass for visible through the ink of the word that is typed over it.
        """
        screening = self.screening
        groups_T = np.where(screening.is_suspect_T & screening.is_painted_T, 0, -1)
        for text, earlier in screening.earlier_texts.items():
            if groups_T[text] == 0:
                groups_T[text] = min(set(range(_MAX_GROUPS)).difference(groups_T[earlier]), default=-1)
        groups_T = groups_T[screening.originals_T]

        lost_G, is_blot_G = np.ones(len(owners_G)), np.zeros(len(owners_G), np.bool_)
        whole = None
        for group in sorted(set(groups_T[owners_G].tolist()) - {-1}):
            texts = self.objects.texts_T[groups_T == group]
            whole = renderer.render(shown) if whole is None else whole
            views = Renderings(whole, renderer.render(np.setdiff1d(shown, texts)), renderer.render_alone(texts))
            members = np.flatnonzero(groups_T[owners_G] == group)
            for batch in np.array_split(members, len(members) // _BATCH_GLYPHS + 1):
                is_clipped = screening.is_clipped_T[owners_G[batch]]
                lost_G[batch], is_blot_G[batch] = measure_ink(renderer, views, inks_GE[batch], is_clipped)
        return lost_G, is_blot_G

    def _judge_ink(self, glyphs_G: Integers, inks_GE: Floats, lost_G: Floats, is_blot_G: Mask) -> Mask:
        characters = self.characters
        owners_G, codes_G = characters.owners_N[glyphs_G], characters.codes_N[glyphs_G]
        sizes_G = characters.sizes_T[owners_G]
        is_letter_G = np.array([character.isalnum() for character in decode(codes_G)])
        is_seen_G = lost_G < _HIDDEN_SHARE
        # Faint punctuation and a single doubtful letter count if their neighbours are seen.
        is_seen_G |= (lost_G < 1) & has_neighbour(is_seen_G) & ~(is_letter_G & has_neighbour(~is_seen_G))
        # Text in a font of bars or within its own thick outline has ink, but no shape.
        is_wide_G = (inks_GE[:, 2:] - inks_GE[:, :2]).min(axis=1) >= _MIN_BLOT_EM * sizes_G
        has_shape_G = is_letter_G & is_wide_G & ~np.isin(codes_G, _STROKE_LETTERS)
        is_blotted = 2 * np.bincount(owners_G, has_shape_G & is_blot_G) > np.bincount(owners_G, has_shape_G)
        is_seen_G &= ~is_blotted[owners_G]

        is_obscured = ((lost_G >= _OBSCURED_SHARE) & (sizes_G < _MIN_WATERMARK_PT))[is_seen_G & is_letter_G]
        most_obscured = np.convolve(np.append(is_obscured, [False]), np.ones(2 * _MIN_OBSCURED_LETTERS - 1)).max()
        fonts = [characters.fonts[font] for font in np.unique(characters.fonts_T[owners_G[is_seen_G]])]
        if most_obscured >= _MIN_OBSCURED_LETTERS or any(font.alike_letters >= _MIN_ALIKE_LETTERS for font in fonts):
            self.remarks.add(OBSCURED)
        return is_seen_G

    def _find_ocr_layer(self, renderer: Renderer, image: Image, unseen: Integers, seen_count: int) -> Integers:
        """Return those of the unseen characters on pictures that transcribe a scan."""
        _, is_paper = measure_paper(image)
        is_scan = is_paper and is_pictured(self.page, self.objects)
        layer = unseen[~self.screening.is_painted_T[self.characters.owners_N[unseen]]]
        remark = OCR_LAYER if is_paper else MAYBE_HIDDEN
        if not len(layer) and is_scan and len(unseen) > seen_count:
            # Some programs paint the recognised text, and then the scan over it. But a picture of a page may also have
            # been laid over text to replace it, so the owner is told.
            layer, remark = unseen, MAYBE_HIDDEN
        if len(layer) <= (0 if is_scan else _MAIN_TEXT_RATIO * seen_count):
            return layer[:0]
        printed = find_printed(renderer, image, self.characters, layer)
        if len(printed):
            self.remarks.add(remark)
        return printed
