"""Tracks the colours of text and of what lies behind it."""

from typing import NamedTuple

from peers.documents.colours import BLACK, WHITE, Colour, is_visible_on, luminance
from peers.documents.html.css import values
from peers.documents.html.css.declarations import SIDES, is_image
from peers.documents.html.css.properties import Properties
from peers.documents.html.css.values import Token, Value

_DARK_CANVAS = Colour.from_bytes(18, 18, 18)
_MAX_FAINT_ALPHA = 0.04
"""Even black on white is below the threshold of contrast at this opacity."""
_MAX_SHADOW_TOKENS = 24
_MIN_SHADOW_REACH_EM = 0.6


class Paint(NamedTuple):
    """How an element's text is painted."""

    colour: Colour = BLACK
    """The property `color`."""
    inks: tuple[Colour, ...] = (BLACK,)
    """The colours in which the letters appear: their fill, their outline and their shadows."""
    backgrounds: tuple[Colour, ...] = (WHITE,)
    """The opaque colours behind the text. For a gradient, they are the darkest and the lightest."""
    is_on_picture: bool = False
    clipped_background: tuple[Colour, ...] = ()
    """A background that only shows in the shape of the letters."""
    opacity: float = 1.0
    has_all_sheets: bool = True
    """Whether all style sheets of the page have been read. One that is missing may set either colour."""
    has_paired_colours: bool = False
    """Whether one element has set both the colour and the background, so that they are meant to go together."""

    @property
    def is_certain(self) -> bool:
        return not self.is_on_picture and (self.has_all_sheets or self.has_paired_colours)

    @property
    def is_transparent(self) -> bool:
        return all(ink.alpha * self.opacity <= _MAX_FAINT_ALPHA for ink in self.inks)

    @property
    def has_contrast(self) -> bool:
        inks = [ink._replace(alpha=ink.alpha * self.opacity) for ink in self.inks]
        return any(is_visible_on(ink, background) for ink in inks for background in self.backgrounds)


def compute_paint(properties: Properties, parent: Paint, name: str) -> Paint:
    if name == "html" and properties.keywords("color-scheme") - {"only"} == {"dark"}:
        parent = parent._replace(colour=WHITE, backgrounds=(_DARK_CANVAS,))
    colour = parent.colour
    if "color" in properties.own:
        colour = _colours(properties.tokens("color"), parent.colour)[0]

    backgrounds = parent.backgrounds
    is_on_picture = parent.is_on_picture
    clipped_background = parent.clipped_background
    fill = _colours(properties.tokens("background-color"), colour)
    images = [token for token in properties.tokens("background-image") if is_image(token)]
    stops = [stop for image in images for stop in _gradient_stops(image, colour)]
    if "text" in properties.keywords("background-clip"):
        clipped_background = (*fill, *stops[:2], *((BLACK, WHITE) if has_picture(properties) else ()))
    elif properties.keyword("display") != "contents" and properties.keyword("visibility") in ("", "visible"):
        for layer in (fill, stops, _inset_shadow(properties, colour)):
            if layer:
                painted = [each.over(background) for each in layer for background in backgrounds]
                backgrounds = (min(painted, key=luminance), max(painted, key=luminance))
                is_on_picture = is_on_picture and any(each.alpha < 1 for each in layer)
        is_on_picture = is_on_picture or has_picture(properties)

    inks = (*_inks(properties, colour), *clipped_background)
    opacity = parent.opacity * _own_opacity(properties)
    is_paired = parent.has_paired_colours
    if "color" in properties.own or fill:
        is_paired = "color" in properties.own and has_opaque_background(properties) and name not in ("html", "body")
    return Paint(
        colour, inks, backgrounds, is_on_picture, clipped_background, opacity, parent.has_all_sheets, is_paired
    )


def has_picture(properties: Properties) -> bool:
    """Return whether the background has an image of unknown colours."""
    return any(is_image(token) and not _gradient_stops(token, BLACK) for token in properties.tokens("background-image"))


def has_opaque_background(properties: Properties) -> bool:
    return any(colour.alpha > 0.9 for colour in _colours(properties.tokens("background-color"), BLACK))


def _inset_shadow(properties: Properties, colour: Colour) -> list[Colour]:
    """Return the colour of the topmost inner shadow that reaches behind the text, and so acts as its background."""
    if not properties.tokens("box-shadow"):
        return []
    padding_px = max(properties.length_px(f"padding-{side}") or 0.0 for side in SIDES)
    for shadow in values.split(properties.tokens("box-shadow")[:_MAX_SHADOW_TOKENS]):
        if not any(values.keyword(token) == "inset" for token in shadow):
            continue
        lengths = [length for token in shadow if (length := values.length_px(token, properties.fonts)) is not None]
        offset_px = max(map(abs, lengths[:2]), default=0.0)
        spread_px = lengths[3] if len(lengths) > 3 else 0.0
        if offset_px + spread_px - padding_px >= _MIN_SHADOW_REACH_EM * properties.fonts.own_px:
            return _colours(shadow, colour) or [colour]
    return []


def _inks(properties: Properties, colour: Colour) -> list[Colour]:
    inks = _colours(properties.tokens("-webkit-text-fill-color"), colour) or [colour]
    stroke = properties.tokens("-webkit-text-stroke")[:2]
    if any(values.length_px(token, properties.fonts) for token in stroke):
        inks += _colours(stroke, colour) or [colour]

    for shadow in values.split(properties.tokens("text-shadow")[:_MAX_SHADOW_TOKENS]):
        lengths = [length for token in shadow if (length := values.length_px(token, properties.fonts)) is not None]
        is_blurred = len(lengths) > 2 and is_illegibly_blurred(lengths[2] / 2, properties)
        if lengths and not is_blurred:
            inks += _colours(shadow, colour)
    return inks


def is_illegibly_blurred(deviation_px: float, properties: Properties) -> bool:
    return deviation_px >= properties.fonts.own_px / 6


def _own_opacity(properties: Properties) -> float:
    factors = list(properties.tokens("opacity"))
    for function in properties.functions("filter"):
        if function.lower_name == "opacity":
            factors += values.arguments(function)[:1]

    opacity = 1.0
    for token in factors:
        factor = values.factor(token)
        if factor is not None:
            opacity *= max(0.0, min(1.0, factor))

    masks = [_gradient_stops(token, BLACK) for token in properties.tokens("mask-image") if is_image(token)]
    if masks and all(masks):
        opacity *= max(stop.alpha for stops in masks for stop in stops)
    return opacity


def _gradient_stops(image: Token, current: Colour) -> list[Colour]:
    return _colours(values.arguments(image), current) if values.function_name(image).endswith("gradient") else []


def _colours(tokens: Value, current: Colour) -> list[Colour]:
    return [colour for token in tokens if (colour := values.colour(token, current)) is not None]
