"""Generates the page on the Python API. It parses the source, so signatures are the same on every Python."""

import ast

import swarm
from tests.reference.docstrings import definition, of_assignments, prose
from tests.reference.markdown import Blocks, escaped, fenced, grid, paragraph

_INTRODUCTION = """\
Use this API to bring [your own training loop](../start/own-loop.md) or [a cluster's job](../start/cluster.md) into a
run. A loop needs only `import swarm`: `swarm.join` returns a `Swarm`, whose `wrap` method returns a `SwarmOptimizer`.
A cluster's job imports a copy of the folder `peers/cluster` as `cluster`, so it does not need Tapestry itself."""
_BESIDES_SWARM = {
    "peers.cluster.job": ("await_gateway", "Gateway", "GatewayError"),
    "peers.cluster.engine": ("Engine",),
}
"""The names that the manual and the examples use, besides `swarm.__all__`."""
_NEVER_CONSTRUCTED = ("Swarm", "SwarmOptimizer")
_INTERNAL = ("_", "on_", "where", "wait_until", "has_own_node", "watch_loop", "release_loop", "finish")
"""Prefixes of methods that only Tapestry or transformers calls."""
_OPTIMIZER_HOOKS = (
    "receipt",
    "score_with",
    "score_pieces_with",
    "handed_over",
    "at_final_base",
    "base_N",
    "stored_base_N",
)
"""The members of `SwarmOptimizer` through which Tapestry's own trainers attach to it."""
_SIGNATURE_WIDTH = 80


def _annotation(node: ast.expr) -> str:
    return str(node.value) if isinstance(node, ast.Constant) else ast.unparse(node)


def _parameter(argument: ast.arg, default: ast.expr | None) -> str:
    return f"{argument.arg}: {_annotation(argument.annotation)}" + (f" = {ast.unparse(default)}" if default else "")


def _signature(name: str, function: ast.FunctionDef) -> str:
    given = function.args
    returns = _annotation(function.returns)
    if "property" in map(ast.unparse, function.decorator_list):
        return f"{name}: {returns}"
    positional = [argument for argument in (*given.posonlyargs, *given.args) if argument.arg != "self"]
    parts = list(map(_parameter, positional, [None] * (len(positional) - len(given.defaults)) + given.defaults))
    if given.vararg or given.kwonlyargs:
        parts.append(f"*{_parameter(given.vararg, None)}" if given.vararg else "*")
    parts += map(_parameter, given.kwonlyargs, given.kw_defaults)
    if given.kwarg:
        parts.append(f"**{_parameter(given.kwarg, None)}")
    listed = ", ".join(parts)
    if len(name + listed + returns) > _SIGNATURE_WIDTH:
        listed = "\n" + "".join(f"    {part},\n" for part in parts)
    return f"{name}({listed})" + ("" if returns == "None" else f" -> {returns}")


def _function(name: str, function: ast.FunctionDef) -> Blocks:
    yield fenced(_signature(name, function), "python")
    yield from prose(ast.get_docstring(function))


def _class(cls: ast.ClassDef) -> Blocks:
    """Methods without a docstring are left out, such as those that override torch's."""
    yield from prose(ast.get_docstring(cls))
    hidden = _OPTIMIZER_HOOKS if cls.name == "SwarmOptimizer" else ()
    for method in (node for node in cls.body if isinstance(node, ast.FunctionDef)):
        if method.name == "__init__":
            if cls.name not in _NEVER_CONSTRUCTED:
                yield from _function(cls.name, method)
            attributes = of_assignments(method)
            listed = [name for name in attributes if not name.startswith("_") and name not in hidden]
            rows = ((f"`{name}`", attributes[name]) for name in listed)
            yield grid(("attribute", "meaning"), rows)
        elif not method.name.startswith(_INTERNAL) and method.name not in hidden and ast.get_docstring(method):
            yield f"### `{cls.name}.{method.name}`"
            yield from _function(method.name, method)


def _entry(module: str, name: str, imported_from: str) -> Blocks:
    yield from (f"## `{name}`", f"In `{imported_from}`.")
    node = definition(module, name)
    yield from _class(node) if isinstance(node, ast.ClassDef) else _function(name, node)


def page() -> Blocks:
    yield from ("# Python API", _INTRODUCTION)
    exported = [getattr(swarm, name) for name in swarm.__all__ if name not in swarm._LAZY_MODULES]
    errors = [each for each in exported if isinstance(each, type) and issubclass(each, Exception)]
    for each in (each for each in exported if each not in errors):
        yield from _entry(each.__module__, each.__name__, "swarm")
    for name, module in swarm._LAZY_MODULES.items():
        yield from _entry(module, name, "swarm")
    for module, names in _BESIDES_SWARM.items():
        for name in names:
            yield from _entry(module, name, module.replace("peers.cluster", "cluster"))
    yield "## Exceptions"
    yield paragraph(
        "`swarm` exports these exceptions. The `code` of a `PolicyError` is a [reason code](events.md#reason-codes)."
    )
    rows = ((f"`{error.__name__}`", f"`{error.__base__.__name__}`", escaped(error.__doc__)) for error in errors)
    yield grid(("exception", "base class", "meaning"), rows)
