"""Gives clusters their final text: with ActualText, ligatures in logical order, and marks attached to their letters."""

import itertools
import unicodedata
from collections import Counter
from dataclasses import replace

from peers.documents.pdf.fonts import UNKNOWN, plain_characters
from peers.documents.pdf.glyphs import Cluster
from peers.documents.pdf.indic import flag_early_vowel
from peers.documents.pdf.objects import ActualText
from peers.documents.pdf.scripts import has_right_to_left, has_shaped_script, is_mark

_MAX_CLUSTER_CHARACTERS = 12
_MAX_LIGATURE_CHARACTERS = 3
_MARK_REACH_EM = 1.5
_MARK_NEIGHBOURS = 4
_ARABIC_LIGATURES = frozenset(
    unicodedata.normalize("NFKC", chr(code)) for code in (*range(0xFC00, 0xFDFC), *range(0xFEF5, 0xFEFD))
)


def spell_clusters(clusters: list[Cluster], actual_texts: list[ActualText | None]) -> list[Cluster]:
    """Return the clusters as they are read. `actual_texts` has an entry for each text object."""
    painted: list[Cluster] = []
    for _, members in itertools.groupby(clusters, key=lambda cluster: cluster.owner):
        owned = list(members)
        for cluster in owned:
            if not (cluster.text.isascii() and cluster.text.isprintable()):
                cluster.text = flag_early_vowel(plain_characters(_ligature_text(cluster.text)))
        # PDFium has reordered right-to-left glyphs.
        if len(owned) > 1 and has_right_to_left("".join([cluster.text for cluster in owned])):
            owned.sort(key=lambda cluster: cluster.start)
        painted += owned

    spelt: list[Cluster] = []
    for actual_text, members in itertools.groupby(painted, key=lambda cluster: actual_texts[cluster.owner]):
        span = list(members)
        text = None if actual_text is None else plain_characters(actual_text.text)
        spelt += [_merge(text, span)] if text is not None and _describes(text, span) else span
    return _attach_marks([cluster for cluster in spelt if cluster.text])


def _ligature_text(text: str) -> str:
    """Return the characters of one glyph in logical order."""
    text = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    if not has_right_to_left(text):
        return text
    # PDFium reverses the letters that a font's table lists, but not those that it takes from a presentation form.
    letters = "".join(character for character in text if not is_mark(character))
    marks = "".join(filter(is_mark, text))
    is_in_order = letters in _ARABIC_LIGATURES and letters[::-1] not in _ARABIC_LIGATURES
    return (letters if is_in_order else letters[::-1]) + marks


def _describes(actual_text: str, span: list[Cluster]) -> bool:
    """Return whether ActualText only spells what is seen. It may also keep what was replaced."""
    if len(actual_text) > _MAX_CLUSTER_CHARACTERS * len(span):
        return False
    drawn = "".join(cluster.text for cluster in span)
    if UNKNOWN in drawn or (has_shaped_script(drawn) and has_shaped_script(actual_text)):
        return True
    drawn_letters = _letters(drawn)
    actual_letters = _letters(actual_text)
    if not drawn.strip(" \xad\u200c\u200d\u2060"):
        return not actual_letters
    if max(len(drawn_letters), len(actual_letters)) <= _MAX_LIGATURE_CHARACTERS:
        return bool(actual_letters) or not drawn_letters
    return drawn_letters == actual_letters


def _letters(text: str) -> list[str]:
    return sorted(filter(str.isalnum, unicodedata.normalize("NFKD", text).casefold()))


def _merge(text: str, parts: list[Cluster]) -> Cluster:
    """Return one cluster with the given text, where the first line of the parts is."""
    first_line = [part for part in parts if abs(part.baseline - parts[0].baseline) < parts[0].size] or parts
    letters = [part for part in first_line if part.text and not is_mark(part.text[0])] or first_line
    widest = max(letters, key=lambda part: part.end - part.start)
    start = min(part.start for part in first_line)
    end = max(part.end for part in first_line)
    return replace(widest, text=text, start=start, end=end, follows_gap=parts[0].follows_gap)


def _attach_marks(clusters: list[Cluster]) -> list[Cluster]:
    """Append each combining mark to the cluster of its letter."""
    bases: list[Cluster] = []
    marks_of_base: Counter[Cluster] = Counter()
    for index, cluster in enumerate(clusters):
        base = None
        if is_mark(cluster.text[0]):
            # Right-to-left text is painted from the left, so a mark may come before or after its letter.
            if has_right_to_left(cluster.text):
                nearby = clusters[max(index - _MARK_NEIGHBOURS, 0) : index + _MARK_NEIGHBOURS + 1]
            else:
                nearby = bases[-1:]
            base = _nearest_letter(cluster, nearby)
        if base is None or marks_of_base[base] > _MAX_CLUSTER_CHARACTERS:
            bases.append(cluster)
            continue
        marks_of_base[base] += 1
        if not base.text.endswith(cluster.text):  # Fake bold paints a mark twice.
            base.text += cluster.text
        if not has_right_to_left(cluster.text):
            base.end = max(base.end, cluster.end)
    return bases


def _nearest_letter(mark: Cluster, candidates: list[Cluster]) -> Cluster | None:
    centre = (mark.start + mark.end) / 2

    def distance(letter: Cluster) -> float:
        return max(letter.start - centre, centre - letter.end)

    reach = _MARK_REACH_EM * mark.size
    letters = [
        letter
        for letter in candidates
        if not is_mark(letter.text[0])
        and not letter.text.isspace()
        and distance(letter) < reach
        and abs(letter.baseline - mark.baseline) < mark.size
    ]
    return min(letters, key=distance, default=None)
