"""Turns the colours of text, shading and shapes into sRGB, with the help of the document's theme."""

import colorsys
import re
from collections.abc import Mapping

from peers.documents.colours import BLACK, WHITE, Colour
from peers.documents.docx.elements import Element, integer

TRANSPARENT = Colour(0.0, 0.0, 0.0, 0.0)
_HEX_COLOUR = re.compile(r"#?([0-9a-f]{6}|[0-9a-f]{3})")
_HEX_BYTE = re.compile(r"[0-9a-fA-F]{2}")
_NAMED_COLOURS = {
    "black": "000000",
    "blue": "0000ff",
    "cyan": "00ffff",
    "darkblue": "000080",
    "darkcyan": "008080",
    "darkgray": "808080",
    "darkgreen": "008000",
    "darkmagenta": "800080",
    "darkred": "800000",
    "darkyellow": "808000",
    "gray": "808080",
    "green": "00ff00",
    "lightgray": "c0c0c0",
    "magenta": "ff00ff",
    "navy": "000080",
    "red": "ff0000",
    "silver": "c0c0c0",
    "white": "ffffff",
    "window": "ffffff",
    "windowtext": "000000",
    "yellow": "ffff00",
}
"""The colours of Word's highlighter, and the names that it gives to the fill of shapes."""
_SCHEME_NAMES = {
    "dark1": "dk1",
    "dark2": "dk2",
    "light1": "lt1",
    "light2": "lt2",
    "hyperlink": "hlink",
    "followedHyperlink": "folHlink",
}
_ROLES = (
    ("bg1", "light1", ("bg1", "background1")),
    ("bg2", "light2", ("bg2", "background2")),
    ("t1", "dark1", ("tx1", "text1")),
    ("t2", "dark2", ("tx2", "text2")),
)
"""Each role's name in the settings, the colour that it has by default, and its names in drawings and in text."""
_WHOLE = 100_000
"""DrawingML counts in thousandths of a percent."""


class Theme:
    """The named colours of a document."""

    def __init__(self, scheme: Element | None, roles: Mapping[str, str]) -> None:
        """`scheme` is the theme's list of colours, and `roles` the settings' choice among them."""
        self._colours = {"dk1": BLACK, "lt1": WHITE}
        for entry in scheme.children if scheme else ():
            colour = self.drawing_colour(entry)
            if colour is not None:
                self._colours[entry.name.removeprefix("a:")] = colour
        self._aliases = dict(_SCHEME_NAMES)
        for role, default, names in _ROLES:
            chosen = roles.get(role, default)
            self._aliases.update(dict.fromkeys(names, _SCHEME_NAMES.get(chosen, chosen)))

    def text_colour(self, attributes: Mapping[str, str], plain_attribute: str) -> Colour | None:
        """Return the colour that an element such as `color` gives, or None if it is automatic."""
        themed = self._themed(attributes.get("themeColor"), attributes.get("themeTint"), attributes.get("themeShade"))
        return themed or plain_colour(attributes.get(plain_attribute))

    def shading(self, attributes: Mapping[str, str]) -> Colour:
        """Return the colour of a `shd` element, which is a pattern on a fill."""
        pattern = attributes.get("val", "clear")
        if pattern == "nil":
            return TRANSPARENT
        tint = attributes.get("themeFillTint")
        shade = attributes.get("themeFillShade")
        fill = self._themed(attributes.get("themeFill"), tint, shade) or plain_colour(attributes.get("fill"))
        if pattern == "clear":
            return fill or TRANSPARENT
        # The patterns without a percentage are stripes.
        percent = 100 if pattern == "solid" else integer(pattern.removeprefix("pct")) or 25
        ink = self.text_colour(attributes, "color") or BLACK
        return ink._replace(alpha=_clamped(percent / 100)).over(fill or WHITE)

    def fill(self, properties: Element) -> Colour | None:
        """Return the fill among the properties of a shape or of letters. A gradient gives its mean colour."""
        for child in properties.children:
            prefix, colon, kind = child.name.rpartition(":")
            if kind == "noFill":
                return TRANSPARENT
            if kind == "solidFill":
                return self.drawing_colour(child)
            if kind == "gradFill":
                stops = child.find(f"{prefix}{colon}gsLst")
                colours = list(filter(None, map(self.drawing_colour, stops.children if stops else ())))
                return _mean(colours) if colours else None
        return None

    def drawing_colour(self, parent: Element) -> Colour | None:
        """Return the DrawingML colour inside an element, with its changes of brightness and opacity."""
        if not parent.children:
            return None
        element = parent.children[0]
        value = element.attributes.get("lastClr") or element.attributes.get("val")
        colour = self._named(value) if element.name.endswith("schemeClr") else plain_colour(value)
        if colour is None:
            return None
        for change in element.children:
            amount = _share(change.attributes.get("val", ""))
            if change.name == "a:alpha":
                colour = colour._replace(alpha=_clamped(amount))
            elif change.name == "w14:alpha":  # which is the transparency, despite its name
                colour = colour._replace(alpha=_clamped(1 - amount))
            elif change.name.endswith((":lumMod", ":shade")):
                colour = _with_lightness(colour, amount, 0)
            elif change.name.endswith(":lumOff"):
                colour = _with_lightness(colour, 1, amount)
            elif change.name.endswith(":tint"):
                colour = _with_lightness(colour, amount, 1 - amount)
        return colour

    def _named(self, name: str | None) -> Colour | None:
        return self._colours.get(self._aliases.get(name, name)) if name else None

    def _themed(self, name: str | None, tint: str | None, shade: str | None) -> Colour | None:
        colour = self._named(name)
        if colour and tint and _HEX_BYTE.fullmatch(tint):
            amount = int(tint, 16) / 255
            return _with_lightness(colour, amount, 1 - amount)
        if colour and shade and _HEX_BYTE.fullmatch(shade):
            return _with_lightness(colour, int(shade, 16) / 255, 0)
        return colour


def plain_colour(value: str | None) -> Colour | None:
    """Return a colour such as "FF0000", "#f00" or "red [3213]", or None for "auto", "none" and unknown names."""
    name = (value or "").strip().partition(" ")[0].lower()
    match = _HEX_COLOUR.fullmatch(_NAMED_COLOURS.get(name, name))
    if match is None:
        return None
    digits = match[1] if len(match[1]) == 6 else "".join(digit * 2 for digit in match[1])
    return Colour.from_bytes(*bytes.fromhex(digits))


def _share(value: str) -> float:
    """Return a percentage as a share of 1. Strict OOXML writes "50%" where the transitional kind has "50000"."""
    return (integer(value) or 0) / (100 if value.endswith("%") else _WHOLE)


def _with_lightness(colour: Colour, factor: float, offset: float) -> Colour:
    hue, lightness, saturation = colorsys.rgb_to_hls(*(round(channel, 6) for channel in colour[:3]))
    red, green, blue = colorsys.hls_to_rgb(hue, _clamped(lightness * factor + offset), saturation)
    return Colour(_clamped(red), _clamped(green), _clamped(blue), colour.alpha)


def _mean(colours: list[Colour]) -> Colour:
    return Colour(*(sum(channel) / len(colours) for channel in zip(*colours, strict=True)))


def _clamped(share: float) -> float:
    return min(1.0, max(0.0, share))
