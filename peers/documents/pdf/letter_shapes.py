"""Judges the fonts of a page by the boxes of their letters, with one sample of each.

In every ordinary typeface "a" is short, "b" is tall and "p" hangs below the baseline. Glyph numbers that happen to look
like letters do not follow this pattern, and neither does a font of bars.

Shapes: N characters, K samples, E the four edges of a box.
"""

import statistics
from collections import Counter
from collections.abc import Callable

import numpy as np

from peers.documents.pdf.bulk import Floats, Integers
from peers.documents.pdf.characters import SPACE, Characters, decode
from peers.documents.pdf.geometry import projected

_SHORT = "acemnorsuvwx"
_TALL = "bdhklABDEFHKLMNPRST"
_HANGING = "gpqy"
_NUMERALS = frozenset("0123456789.,-%+")
_PLAUSIBLE_INK_EM = (0.1, 2.5)
_TYPICAL_INK_EM = 0.6
_SLOTS_PER_FONT = 512


def judge_fonts(characters: Characters, has_unicode_codes: Callable[[str], bool]) -> None:
    """Note whether each font draws its letters alike, correct its size, and accept the codes that need no table."""
    codes_N, fonts_N = characters.codes_N, characters.fonts_T[characters.owners_N]
    samples_K, shapes_K3 = _sample_shapes(characters, fonts_N)
    firsts = fonts_N[samples_K].searchsorted(range(len(characters.fonts) + 1)).tolist()
    is_unmapped_K: list[bool] = characters.is_unmapped_N[samples_K].tolist()
    rows = list(zip(decode(codes_N[samples_K]), is_unmapped_K, shapes_K3.tolist(), strict=True))
    for number, font in enumerate(characters.fonts):
        own_rows = rows[firsts[number] : firsts[number + 1]]
        unmapped = {code: shape for code, is_unmapped, shape in own_rows if is_unmapped}
        letters = [shape for code, is_unmapped, shape in own_rows if is_unmapped or code.isalnum()]
        # Old TeX files and charts have no table, and mPDF writes one of which PDFium reads only 256 codes.
        is_numeric = len(unmapped) == len(letters) > 1 and _NUMERALS.issuperset(unmapped)
        is_wide = max(unmapped, default="") > "\xff"
        if unmapped and (is_numeric or _confirms_letters(unmapped) or (is_wide and has_unicode_codes(font.name))):
            is_character_N = ((codes_N >= SPACE) & (codes_N < 0x7F)) | ((codes_N >= 0xC0) & (codes_N < 0xD800))
            characters.is_unmapped_N[(fonts_N == number) & is_character_N] = False
        if not font.is_embedded or not letters:  # The shapes would be those of whichever substitute this machine has.
            continue
        if len(letters) > 1 and len({(bottom, top) for bottom, top, _ in letters}) == 1:
            font.alike_letters = max(Counter(width for _, _, width in letters).values())
        # A Type 3 font may use any scale, so its ink tells its size.
        extent = statistics.median([max(top - bottom, width) for bottom, top, width in letters])
        if extent and not _PLAUSIBLE_INK_EM[0] <= extent <= _PLAUSIBLE_INK_EM[1]:
            characters.sizes_T[characters.fonts_T == number] *= extent / _TYPICAL_INK_EM
            characters.em_widths_T[characters.fonts_T == number] *= extent / _TYPICAL_INK_EM


def _sample_shapes(characters: Characters, fonts_N: Integers) -> tuple[Integers, Floats]:
    """Return samples of each font's characters, and the bottom, top and width of each, in ems from its origin."""
    is_upright_T = (characters.sizes_T > 0) & (characters.directions_T % 90 == 0)
    usable = np.flatnonzero(is_upright_T[characters.owners_N] & (characters.codes_N != SPACE))
    slots_N = fonts_N * _SLOTS_PER_FONT + (characters.codes_N & 0xFF) * 2 + characters.is_unmapped_N
    last_uses = np.full(len(characters.fonts) * _SLOTS_PER_FONT, -1)
    last_uses[slots_N[usable]] = usable
    samples_K = last_uses[last_uses >= 0]
    owners_K = characters.owners_N[samples_K]
    inks_KE = characters.read_inks(samples_K) - characters.read_origins(samples_K)
    left_K, right_K = projected(inks_KE, characters.directions_T[owners_K]) / characters.em_widths_T[owners_K]
    bottom_K, top_K = projected(inks_KE, characters.directions_T[owners_K] + 90) / characters.sizes_T[owners_K]
    return samples_K, np.stack([bottom_K, top_K, right_K - left_K], axis=1).round(3)


def _confirms_letters(shapes: dict[str, list[float]]) -> bool:
    """Return whether there are short and tall letters, and nearly all have the expected shape."""
    short, tall, hanging = ([shapes[each] for each in kind if each in shapes] for kind in (_SHORT, _TALL, _HANGING))
    if len(short) < 3 or not tall:
        return False
    x_height = statistics.median_low(top for _, top, _ in short)
    misfits = sum(abs(top - x_height) > 0.15 * x_height or bottom < -0.2 * x_height for bottom, top, _ in short)
    misfits += sum(top < 1.15 * x_height for _, top, _ in tall)
    misfits += sum(bottom >= -0.2 * x_height for bottom, _, _ in hanging)
    return misfits <= len(shapes) // 20
