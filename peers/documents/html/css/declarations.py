"""Reduces declarations to the properties that affect text, with shorthands expanded.

An invalid declaration is dropped, as in a browser, so that `display: none; display: nonsense` still hides.
"""

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

import tinycss2

from peers.documents.colours import BLACK
from peers.documents.html.css import values
from peers.documents.html.css.effort import check_css_size
from peers.documents.html.css.values import FontSizes, Token, Value

FONT_SIZE_KEYWORDS_PX = {
    "xx-small": 9.0,
    "x-small": 10.0,
    "small": 13.0,
    "medium": 16.0,
    "large": 18.0,
    "x-large": 24.0,
    "xx-large": 32.0,
    "xxx-large": 48.0,
}
GLOBAL_KEYWORDS = ("inherit", "initial", "unset", "revert", "revert-layer")
SIDES = ("top", "right", "bottom", "left")

_DISPLAY_KEYWORDS = """
    none contents block inline inline-block flow flow-root list-item flex inline-flex grid inline-grid table
    inline-table table-caption table-cell table-column table-column-group table-footer-group table-header-group
    table-row table-row-group ruby ruby-text math -webkit-box -webkit-inline-box -webkit-flex -webkit-inline-flex
"""
_SIZE_KEYWORDS = "auto none min-content max-content fit-content stretch -webkit-fill-available"
_IMAGE_FUNCTION_ENDINGS = ("url", "gradient", "image-set")
_EMBEDDED_DATA = re.compile(r"(?<=base64,)[A-Za-z0-9+/=]{2000,}")
_HEX_WITHOUT_HASH = re.compile(r"[0-9a-fA-F]{3}|[0-9a-fA-F]{6}")


class Deferred(NamedTuple):
    """A declaration that can only be read once its variables are known. It may be a shorthand."""

    name: str
    tokens: Value


Declarations = dict[str, Value | Deferred]
"""Values by the name of a property. Custom properties are always deferred."""


class Block(NamedTuple):
    """The declarations of one rule or one `style` attribute."""

    normal: Declarations
    important: Declarations


def parse_css(css: str) -> list[Token]:
    """Return the declarations and the nested rules in a `style` attribute."""
    css = without_embedded_data(css)
    check_css_size(len(css))
    return tinycss2.parse_blocks_contents(css, skip_comments=True, skip_whitespace=True)


def without_embedded_data(css: str) -> str:
    """Remove the content of large embedded pictures and fonts, which is most of a saved page's style sheets."""
    return _EMBEDDED_DATA.sub("", css)


def parse_value(css: str) -> Value:
    return values.significant(tinycss2.parse_component_value_list(css))


def read_block(nodes: Iterable[Token], has_quirks: bool) -> Block:
    """Return the declarations among parsed nodes. A later one replaces an earlier one."""
    block = Block({}, {})
    for node in nodes:
        if node.type != "declaration":
            continue
        target = block.important if node.important else block.normal
        name: str = _ALIASES.get(node.lower_name) or node.lower_name
        if name.startswith("--"):
            target[node.name] = Deferred(node.name, tuple(node.value))
        elif name not in _IS_VALID and name not in _LONGHANDS:
            continue
        elif uses_variables(node.value):
            target.update(dict.fromkeys(_LONGHANDS.get(name, (name,)), Deferred(name, tuple(node.value))))
        else:
            target.update(expand(name, values.significant(node.value), has_quirks))
    return block


def uses_variables(tokens: Iterable[Token]) -> bool:
    for token in tokens:
        if token.type == "function" and (token.lower_name == "var" or uses_variables(token.arguments)):
            return True
        if token.type == "() block" and uses_variables(token.content):
            return True
    return False


def expand(name: str, value: Value, has_quirks: bool) -> dict[str, Value]:
    """Return the properties that a declaration sets, or nothing if it is invalid."""
    if not value or any(token.type == "error" or token == "!" for token in value):
        return {}
    if len(value) == 1 and values.keyword(value[0]) in GLOBAL_KEYWORDS:
        return dict.fromkeys(_LONGHANDS.get(name, (name,)), value)
    if has_quirks and name in ("color", "background-color"):
        value = _with_hash(value)

    longhands = _expand_shorthand(name, value) if name in _LONGHANDS else {name: value}
    for longhand, part in longhands.items():
        if part is _INITIAL:
            continue
        lacks_unit = longhand in _LENGTH_PROPERTIES and part[0].type == "number" and part[0].value != 0
        if not _IS_VALID[longhand](part) or (lacks_unit and not has_quirks):
            return {}
    return longhands


def _with_hash(value: Value) -> Value:
    """Add the "#" that quirks mode lets a colour omit."""
    text = tinycss2.serialize(value).replace("\\65 ", "e").replace("\\45 ", "e")
    return parse_value(f"#{text}") if _HEX_WITHOUT_HASH.fullmatch(text) else value


def _expand_shorthand(name: str, value: Value) -> dict[str, Value]:
    longhands = _LONGHANDS[name]
    match name:
        case "background":
            images = tuple(token for token in value if is_image(token))
            colours = tuple(token for token in value if _is_colour((token,)))
            clip = tuple(token for token in value if values.keyword(token) == "text")
            parts = [colours[-1:], images, clip]
        case "font":
            parts = _font_parts(value)
        case "list-style":
            types = [token for token in value if token.type in ("ident", "string")]
            parts = [tuple(token for token in types if values.keyword(token) not in ("inside", "outside"))[:1]]
        case "flex":
            parts = _flex_parts(value)
        case "animation":
            parts = [value, value]
        case _ if len(value) <= len(longhands) <= len(SIDES):
            # An omitted side takes the value of the opposite one.
            tokens = list(value)
            while len(tokens) < len(longhands):
                tokens.append(tokens[max(0, len(tokens) - 2)])
            parts = [(token,) for token in tokens]
        case _:
            parts = []
    return {longhand: part or _INITIAL for longhand, part in zip(longhands, parts, strict=False)}


def _font_parts(value: Value) -> list[Value]:
    """Return the size, the line height and the family in the shorthand `font`, or nothing if it is invalid."""
    for position, token in enumerate(value):
        is_weight = token.type == "number" and token.value != 0
        if is_weight or not _IS_VALID["font-size"]((token,)):
            continue
        rest = value[position + 1 :]
        has_line_height = bool(rest) and rest[0] == "/"
        line_height, family = (rest[1:2], rest[2:]) if has_line_height else ((), rest)
        return [(token,), line_height, family] if family else []
    return []


def _flex_parts(value: Value) -> list[Value]:
    """Return the factor of growth and the basis in the shorthand `flex`."""
    factors = [token for token in value if token.type == "number"][:2]
    basis = tuple(token for token in value if not any(token is factor for factor in factors))
    if values.keyword(value[0]) == "none":
        return [(), ()]
    return [tuple(factors[:1]) or parse_value("1"), basis or parse_value("0%")]


def is_image(token: Token) -> bool:
    return token.type == "url" or values.function_name(token).endswith(_IMAGE_FUNCTION_ENDINGS)


def _is_colour(value: Value) -> bool:
    return len(value) == 1 and values.colour(value[0], BLACK) is not None


def _is_anything(_: Value) -> bool:
    return True


def _keywords(allowed: str) -> Callable[[Value], bool]:
    names = frozenset(allowed.split())
    return lambda value: all(values.keyword(token) in names for token in value)


def _length_or(allowed: str, lowest: float = -float("inf")) -> Callable[[Value], bool]:
    is_keyword = _keywords(allowed)

    def is_valid(value: Value) -> bool:
        length = values.length_px(value[0], FontSizes(), percent_of=1.0)
        is_length = length is not None and (length >= lowest or value[0].type == "function")
        return len(value) == 1 and (is_length or is_keyword(value))

    return is_valid


def _is_functions_or_keyword(value: Value) -> bool:
    return values.keyword(value[0]) in ("none", "auto") or any(token.type in ("function", "url") for token in value)


_INITIAL = parse_value("initial")
_MARGINS = tuple(f"margin-{side}" for side in SIDES)
_PADDINGS = tuple(f"padding-{side}" for side in SIDES)
_SIZES = ("width", "height", "min-width", "min-height", "max-width", "max-height")
_LENGTH_PROPERTIES = frozenset((*SIDES, *_MARGINS, *_PADDINGS, *_SIZES, "font-size", "text-indent"))

_IS_VALID: dict[str, Callable[[Value], bool]] = {
    "display": _keywords(_DISPLAY_KEYWORDS),
    "visibility": _keywords("visible hidden collapse"),
    "content-visibility": _keywords("visible hidden auto"),
    "position": _keywords("static relative absolute fixed sticky"),
    "float": _keywords("none left right inline-start inline-end"),
    "direction": _keywords("ltr rtl"),
    "letter-spacing": _length_or("normal"),
    "grid-template-rows": _is_anything,
    "flex-grow": _length_or("", lowest=0),
    "flex-basis": _length_or(f"{_SIZE_KEYWORDS} content", lowest=0),
    "font-size-adjust": _is_anything,
    "box-shadow": _is_anything,
    "backface-visibility": _keywords("visible hidden"),
    "font-variant-position": _keywords("normal sub super"),
    "font-size": _length_or(" ".join((*FONT_SIZE_KEYWORDS_PX, "smaller", "larger")), lowest=0),
    "line-height": _length_or("normal", lowest=0),
    "vertical-align": _length_or("baseline sub super top text-top middle bottom text-bottom"),
    "opacity": _length_or(""),
    "z-index": _length_or("auto"),
    "zoom": _length_or("normal", lowest=0),
    "text-indent": lambda value: _length_or("")(value[:1]),
    **dict.fromkeys(("overflow-x", "overflow-y"), _keywords("visible hidden clip scroll auto overlay")),
    **dict.fromkeys((*SIDES, *_MARGINS), _length_or("auto")),
    **dict.fromkeys(_PADDINGS, _length_or("", lowest=0)),
    **dict.fromkeys(_SIZES, _length_or(_SIZE_KEYWORDS, lowest=0)),
    **dict.fromkeys(("color", "background-color", "-webkit-text-fill-color"), _is_colour),
    **dict.fromkeys(("transform", "filter", "clip", "clip-path", "mask-image"), _is_functions_or_keyword),
    **dict.fromkeys(("background-image", "background-clip", "text-shadow", "-webkit-text-stroke"), _is_anything),
    **dict.fromkeys(("scale", "translate", "rotate", "contain", "mso-hide", "-webkit-text-security"), _is_anything),
    **dict.fromkeys(("font-family", "white-space", "unicode-bidi", "text-decoration-line"), _is_anything),
    **dict.fromkeys(("content", "list-style-type", "counter-reset", "counter-increment", "counter-set"), _is_anything),
    **dict.fromkeys(("animation-name", "animation-fill-mode", "flex-direction", "color-scheme"), _is_anything),
}
_LONGHANDS: dict[str, tuple[str, ...]] = {
    "all": tuple(name for name in _IS_VALID if name not in ("direction", "unicode-bidi")),
    "animation": ("animation-name", "animation-fill-mode"),
    "background": ("background-color", "background-image", "background-clip"),
    "flex": ("flex-grow", "flex-basis"),
    "font": ("font-size", "line-height", "font-family"),
    "inset": SIDES,
    "list-style": ("list-style-type",),
    "margin": _MARGINS,
    "overflow": ("overflow-x", "overflow-y"),
    "padding": _PADDINGS,
}
_PREFIXED = ("animation", "animation-name", "animation-fill-mode", "background-clip", "clip-path", "filter", "opacity")
_ALIASES = {
    **{f"-webkit-{name}": name for name in (*_PREFIXED, "backface-visibility", "mask-image", "transform")},
    **{f"{limit}inline-size": f"{limit}width" for limit in ("", "min-", "max-")},
    **{f"{limit}block-size": f"{limit}height" for limit in ("", "min-", "max-")},
    # Right-to-left text swaps these sides, but an offset hides text on either side.
    "inset-inline-start": "left",
    "inset-inline-end": "right",
    "inset-block-start": "top",
    "inset-block-end": "bottom",
    "margin-inline-start": "margin-left",
    "margin-block-start": "margin-top",
    "-webkit-box-shadow": "box-shadow",
    "-webkit-mask": "mask-image",
    "-webkit-text-stroke-width": "-webkit-text-stroke",
    "mask": "mask-image",
    "flex-flow": "flex-direction",
    "text-decoration": "text-decoration-line",
    "white-space-collapse": "white-space",
}
