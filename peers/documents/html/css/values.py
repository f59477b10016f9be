"""Reads keywords, numbers, lengths and colours from the tokens of a CSS value."""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from tinycss2 import color4

from peers.documents.colours import Colour

Token = Any
"""A node of tinycss2. Its `type` says which attributes it has."""
Value = tuple[Token, ...]
"""The tokens of a value, without spaces and comments."""

WINDOW_WIDTH_PX = 1280.0
WINDOW_HEIGHT_PX = 800.0
DEFAULT_FONT_PX = 16.0
PT_PER_PX = 0.75

_PX_PER_UNIT = {
    "px": 1.0,
    "pt": 1 / PT_PER_PX,
    "pc": 16.0,
    "in": 96.0,
    "cm": 96 / 2.54,
    "mm": 96 / 25.4,
    "q": 96 / 101.6,
    **dict.fromkeys(("vw", "svw", "lvw", "dvw", "vi", "vmax", "cqw", "cqi", "cqmax"), WINDOW_WIDTH_PX / 100),
    **dict.fromkeys(("vh", "svh", "lvh", "dvh", "vb", "vmin", "cqh", "cqb", "cqmin"), WINDOW_HEIGHT_PX / 100),
}
_EM_PER_UNIT = {"em": 1.0, "ex": 0.5, "ch": 0.5, "cap": 0.7, "ic": 1.0, "lh": 1.2}
_DEGREES_PER_UNIT = {"deg": 1.0, "grad": 0.9, "rad": 180 / math.pi, "turn": 360.0}
_MATH_FUNCTIONS = ("calc", "-webkit-calc", "min", "max", "clamp")
_MAX_MAGNITUDE = 1e9

_SYSTEM_COLOURS = {
    **dict.fromkeys(("canvas", "window", "field", "highlighttext", "infobackground", "menu"), "white"),
    **dict.fromkeys(("canvastext", "windowtext", "fieldtext", "buttontext", "infotext", "menutext"), "black"),
    **dict.fromkeys(("linktext", "highlight"), "blue"),
    "graytext": "gray",
    "buttonface": "#efefef",
}
_SRGB_FROM_XYZ = {
    "xyz-d65": ((3.2410, -1.5374, -0.4986), (-0.9692, 1.8760, 0.0416), (0.0556, -0.2040, 1.0570)),
    "xyz-d50": ((3.1341, -1.6174, -0.4907), (-0.9788, 1.9163, 0.0334), (0.0720, -0.2290, 1.4054)),
}
_XYZ_SPACE = {"lab": "xyz-d50", "lch": "xyz-d50", "oklab": "xyz-d65", "oklch": "xyz-d65", "xyz": "xyz-d65"}


class FontSizes(NamedTuple):
    """What the units `em` and `rem` stand for."""

    own_px: float = DEFAULT_FONT_PX
    root_px: float = DEFAULT_FONT_PX


def significant(tokens: Iterable[Token]) -> Value:
    return tuple(token for token in tokens if token.type not in ("whitespace", "comment"))


def split(tokens: Iterable[Token], separator: str = ",") -> list[Value]:
    parts: list[list[Token]] = [[]]
    for token in tokens:
        if token.type == "literal" and token.value == separator:
            parts.append([])
        else:
            parts[-1].append(token)
    return [tuple(part) for part in parts]


def arguments(function: Token) -> Value:
    """Return the arguments of a function, whether commas or spaces separate them."""
    return tuple(token for token in significant(function.arguments) if token != ",")


def keyword(token: Token) -> str:
    """Return an identifier in lower case, or an empty string for any other token."""
    return token.lower_value if token.type == "ident" else ""


def function_name(token: Token) -> str:
    return token.lower_name if token.type == "function" else ""


def length_px(token: Token, fonts: FontSizes, percent_of: float | None = None) -> float | None:
    """Return a length or a plain number. Return None for other tokens, and for percentages of an unknown whole."""
    result = _evaluate(token, fonts, percent_of)
    if result is None or math.isnan(result):
        return None
    return max(-_MAX_MAGNITUDE, min(_MAX_MAGNITUDE, result))


def factor(token: Token) -> float | None:
    """Return a number, or a percentage as a share of 1."""
    return length_px(token, FontSizes(), percent_of=1.0)


def angle_radians(token: Token) -> float:
    if token.type != "dimension" or abs(token.value) > _MAX_MAGNITUDE:
        return 0.0
    return math.radians(token.value * _DEGREES_PER_UNIT.get(token.lower_unit, 0.0))


def _evaluate(token: Token, fonts: FontSizes, percent_of: float | None) -> float | None:
    if token.type == "number":
        return token.value
    if token.type == "percentage":
        if token.value == 0:
            return 0.0
        return None if percent_of is None else token.value * percent_of / 100
    if token.type == "dimension":
        unit_px = _unit_px(token.lower_unit, fonts)
        return None if unit_px is None else token.value * unit_px
    if token.type == "() block":
        return _evaluate_sum(significant(token.content), fonts, percent_of)
    if function_name(token) not in _MATH_FUNCTIONS:
        return None

    results: list[float] = []
    for argument in split(significant(token.arguments)):
        result = _evaluate_sum(argument, fonts, percent_of)
        if result is None:
            return None
        results.append(result)
    if token.lower_name == "clamp" and len(results) == 3:
        lowest, preferred, highest = results
        return max(lowest, min(preferred, highest))
    return max(results) if token.lower_name == "max" else min(results)


def _unit_px(unit: str, fonts: FontSizes) -> float | None:
    if unit in _EM_PER_UNIT:
        return _EM_PER_UNIT[unit] * fonts.own_px
    if unit.startswith("r") and unit[1:] in _EM_PER_UNIT:
        return _EM_PER_UNIT[unit[1:]] * fonts.root_px
    return _PX_PER_UNIT.get(unit)


def _evaluate_sum(tokens: Value, fonts: FontSizes, percent_of: float | None) -> float | None:
    """Evaluate the inside of `calc()`, in which operands and operators alternate."""
    if len(tokens) % 2 == 0:
        return None
    terms: list[float] = []
    for operator, operand in zip(("+", *tokens[1::2]), tokens[::2], strict=True):
        number = _evaluate(operand, fonts, percent_of)
        if number is None:
            return None
        if operator in ("+", "-"):
            terms.append(number if operator == "+" else -number)
        elif operator == "*":
            terms[-1] *= number
        elif operator == "/" and number != 0:
            terms[-1] /= number
        else:
            return None
    return sum(terms)


def colour(token: Token, current: Colour) -> Colour | None:
    """Return a colour, or None for any other token. `current` is what `currentcolor` stands for."""
    name = function_name(token)
    if name == "light-dark" and arguments(token):
        return colour(arguments(token)[0], current)
    if name == "color-mix":
        return _mixed_colour(token, current)
    if name and not arguments(token):
        return None

    try:
        parsed: Any = color4.parse_color(_SYSTEM_COLOURS.get(keyword(token)) or token)
        if parsed is None:
            return None
        if isinstance(parsed, str):
            return current
        red, green, blue = (max(0.0, min(1.0, channel)) for channel in _srgb_channels(parsed))
    except ArithmeticError, ValueError:  # from absurd numbers
        return None
    return Colour(red, green, blue, parsed.alpha)


def _srgb_channels(parsed: Any) -> list[float]:
    if parsed.space in ("hsl", "hwb"):
        return list(parsed.to("srgb").coordinates)
    space = _XYZ_SPACE.get(parsed.space, parsed.space)
    if space not in _SRGB_FROM_XYZ:
        # The other RGB spaces are close enough to sRGB for a comparison of two colours.
        return [channel or 0.0 for channel in parsed.coordinates]

    xyz = parsed.to(space).coordinates
    channels: list[float] = []
    for row in _SRGB_FROM_XYZ[space]:
        linear = sum(weight * coordinate for weight, coordinate in zip(row, xyz, strict=True))
        channels.append(12.92 * linear if linear <= 0.0031308 else 1.055 * linear ** (1 / 2.4) - 0.055)
    return channels


def _mixed_colour(function: Token, current: Colour) -> Colour | None:
    """Return the result of `color-mix()`. It mixes in sRGB, whichever space the function names."""
    colours: list[Colour] = []
    first_share = 0.5
    for position, part in enumerate(split(significant(function.arguments))[-2:]):
        for token in part:
            if token.type == "percentage":
                share = max(0.0, min(1.0, token.value / 100))
                first_share = share if position == 0 else 1 - share
            elif (found := colour(token, current)) is not None:
                colours.append(found)
    if len(colours) != 2:
        return None

    first, second = colours
    alpha = first.alpha * first_share + second.alpha * (1 - first_share)
    if alpha == 0:
        return first._replace(alpha=0.0)
    mixture = first._replace(alpha=first.alpha * first_share / alpha).over(second)
    return mixture._replace(alpha=alpha)
