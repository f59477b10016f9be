"""Recognises the visual effects that can make text illegible, where only painting the page would tell if they do."""

import itertools

from peers.documents.html.css import values
from peers.documents.html.css.paint import has_opaque_background
from peers.documents.html.css.properties import Properties

_THICK_STROKE_EM = 0.2
_THICK_LINE_EM = 0.5
_HARMLESS_BLEND_MODES = ("", "normal", "multiply", "darken")
_MIN_FILTER_FACTOR = 0.3


def may_obscure_text(properties: Properties) -> bool:
    """Return whether an element may paint over, recolour or cut some of the text inside it."""
    return (
        _has_thick_lines(properties)
        or _has_strong_filter(properties)
        or _is_partly_cut(properties)
        or properties.keyword("mix-blend-mode") not in _HARMLESS_BLEND_MODES
        or "fill" in properties.keywords("border-image")
    )


def has_thick_border(properties: Properties) -> bool:
    """Return whether a box's border alone is wide enough to cover a line of text."""
    return _has_length(properties, "border", _THICK_LINE_EM)


def _has_thick_lines(properties: Properties) -> bool:
    outline_offset_px = properties.length_px("outline-offset") or 0.0
    return (
        outline_offset_px < -_THICK_LINE_EM * properties.fonts.own_px
        or _has_length(properties, "-webkit-text-stroke", _THICK_STROKE_EM)
        # The shorthand `text-decoration`, which may include the thickness, is stored under this name.
        or _has_length(properties, "text-decoration-line", _THICK_LINE_EM)
        or _has_length(properties, "text-decoration-thickness", _THICK_LINE_EM)
    )


def _has_length(properties: Properties, name: str, minimum_em: float) -> bool:
    font_px = properties.fonts.own_px
    lengths_px = (values.length_px(token, properties.fonts, percent_of=font_px) for token in properties.tokens(name))
    # Mails give their containers a font size of zero, against which every line would be thick.
    minimum_px = minimum_em * (font_px or values.DEFAULT_FONT_PX)
    return any(length_px is not None and length_px >= minimum_px for length_px in lengths_px)


def _has_strong_filter(properties: Properties) -> bool:
    for token in properties.tokens("filter"):
        name = values.function_name(token)
        if token.type == "url" or name == "url":
            return True
        if name not in ("brightness", "contrast", "invert"):
            continue
        amounts = [values.factor(argument) or 0.0 for argument in values.arguments(token)]
        amount = amounts[0] if amounts else 1.0
        if name == "invert":
            # Text that is inverted together with its background keeps its contrast.
            is_strong = amount > _MIN_FILTER_FACTOR and not (amount >= 1 and has_opaque_background(properties))
        elif name == "brightness" and amount < 1:
            is_strong = amount <= _MIN_FILTER_FACTOR and has_opaque_background(properties)
        else:
            is_strong = not _MIN_FILTER_FACTOR < amount < 1 / _MIN_FILTER_FACTOR
        if is_strong:
            return True
    return False


def _is_partly_cut(properties: Properties) -> bool:
    shapes = (*properties.tokens("clip-path"), *properties.tokens("mask-image"))
    if properties.keyword("position") in ("absolute", "fixed"):
        shapes += properties.tokens("clip")
    return any(token.type in ("function", "url") and not _only_rounds_corners(token) for token in shapes)


def _only_rounds_corners(shape: values.Token) -> bool:
    if values.function_name(shape) != "inset":
        return False
    insets = itertools.takewhile(lambda token: values.keyword(token) != "round", values.arguments(shape))
    return all(values.factor(token) == 0 for token in insets)
