"""Evaluates the conditions of @media and @supports for a current browser on a desktop screen, in light mode."""

import operator
from collections.abc import Callable, Iterable

from peers.documents.html.css import values
from peers.documents.html.css.values import WINDOW_HEIGHT_PX, WINDOW_WIDTH_PX, FontSizes, Token, Value

_NUMERIC_FEATURES = {
    **dict.fromkeys(("width", "device-width"), WINDOW_WIDTH_PX),
    **dict.fromkeys(("height", "device-height"), WINDOW_HEIGHT_PX),
    **dict.fromkeys(("aspect-ratio", "device-aspect-ratio"), WINDOW_WIDTH_PX / WINDOW_HEIGHT_PX),
    **dict.fromkeys(("resolution", "device-pixel-ratio", "transform-3d"), 1.0),
    **dict.fromkeys(("monochrome", "grid", "color-index"), 0.0),
    "color": 8.0,
}
_KEYWORD_FEATURES = {
    **dict.fromkeys(("hover", "any-hover"), "hover"),
    **dict.fromkeys(("pointer", "any-pointer"), "fine"),
    **dict.fromkeys(("prefers-reduced-motion", "prefers-reduced-transparency", "prefers-contrast"), "no-preference"),
    **dict.fromkeys(("forced-colors", "inverted-colors"), "none"),
    **dict.fromkeys(("overflow-block", "overflow-inline"), "scroll"),
    "orientation": "landscape",
    "prefers-color-scheme": "light",
    "scripting": "enabled",
    "update": "fast",
    "display-mode": "browser",
    "color-gamut": "srgb",
    "dynamic-range": "standard",
}
_DOTS_PER_PX = {"dppx": 1.0, "x": 1.0, "dpi": 1 / 96, "dpcm": 2.54 / 96}
_COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "=": operator.eq}


def media_matches(queries: Iterable[Token]) -> bool:
    """Return whether a list of media queries applies. As in browsers, an unknown feature does not."""
    tokens = values.significant(queries)
    return not tokens or any(_query_matches(query) for query in values.split(tokens) if query)


def is_supported(condition: Iterable[Token]) -> bool:
    """Return whether an @supports rule applies. Everything is supported but the extensions of other browsers."""
    return _holds(values.significant(condition), _is_supported_declaration)


def _query_matches(query: Value) -> bool:
    if values.keyword(query[0]) == "only":
        query = query[1:]
    return _holds(query, _feature_matches)


def _holds(condition: Value, test: Callable[[Value], bool]) -> bool:
    """Evaluate `not`, `and`, `or` and brackets. `test` decides about the content of the innermost brackets."""
    if not condition:
        return False
    if values.keyword(condition[0]) == "not":
        return not _holds(condition[1:], test)
    results = [_operand_holds(operand, test) for operand in condition[::2]]
    connectives = {values.keyword(token) for token in condition[1::2]}
    return any(results) if connectives == {"or"} else connectives <= {"and"} and all(results)


def _operand_holds(operand: Token, test: Callable[[Value], bool]) -> bool:
    if operand.type != "() block":
        return values.keyword(operand) in ("all", "screen") or values.function_name(operand) == "selector"
    content = values.significant(operand.content)
    if not content:
        return False
    is_nested = content[0].type == "() block" or values.keyword(content[0]) == "not"
    return _holds(content, test) if is_nested else test(content)


def _is_supported_declaration(declaration: Value) -> bool:
    return not any(values.keyword(token).startswith(("-moz-", "-ms-", "-o-", "-apple-")) for token in declaration)


def _feature_matches(feature: Value) -> bool:
    name = values.keyword(feature[0]).removeprefix("-webkit-")
    if len(feature) == 1:
        return bool(_NUMERIC_FEATURES.get(name)) or _KEYWORD_FEATURES.get(name, "none") not in ("none", "no-preference")
    if feature[1] != ":":
        return _range_matches(feature)

    wanted = feature[2:]
    if name in _KEYWORD_FEATURES:
        return [values.keyword(token) for token in wanted] == [_KEYWORD_FEATURES[name]]
    actual = _NUMERIC_FEATURES.get(name.removeprefix("min-").removeprefix("max-"))
    limit = _quantity(wanted)
    if actual is None or limit is None:
        return False
    comparison = {"min-": ">=", "max-": "<="}.get(name[:4], "=")
    return _COMPARISONS[comparison](actual, limit)


def _range_matches(feature: Value) -> bool:
    """Evaluate a range such as `600px <= width < 900px`."""
    operands: list[list[Token]] = [[]]
    signs: list[str] = []
    for token in feature:
        if token.type != "literal" or token.value not in "<>=":
            operands[-1].append(token)
        elif signs and not operands[-1]:
            signs[-1] += token.value
        else:
            signs.append(token.value)
            operands.append([])

    quantities = [_quantity(tuple(operand)) for operand in operands]
    for left, sign, right in zip(quantities, signs, quantities[1:], strict=False):
        if left is None or right is None or sign not in _COMPARISONS or not _COMPARISONS[sign](left, right):
            return False
    return bool(signs)


def _quantity(tokens: Value) -> float | None:
    """Return the number for a feature's name, a length, a resolution or a ratio."""
    if len(tokens) == 3 and tokens[1] == "/":
        numerator = values.factor(tokens[0])
        denominator = values.factor(tokens[2])
        return numerator / denominator if numerator and denominator else None
    if len(tokens) != 1:
        return None
    (token,) = tokens
    if token.type == "dimension" and token.lower_unit in _DOTS_PER_PX:
        return token.value * _DOTS_PER_PX[token.lower_unit]
    if token.type == "ident":
        return _NUMERIC_FEATURES.get(token.lower_value)
    return values.length_px(token, FontSizes())
