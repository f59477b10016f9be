"""Generates the page on the Python API. It parses the source, so signatures are the same on every Python."""

import ast

import swarm
from tests.reference.docstrings import find_definition, format_docstring, read_assignment_docstrings
from tests.reference.markdown import Blocks, escape, format_code_block, format_paragraph, format_table

_INTRODUCTION = """\
Use this API to bring [your own training loop](../start/own-loop.md) or [a cluster's job](../start/cluster.md) into a
run. A loop needs only `import swarm`: `swarm.start` and `swarm.join` return a `Swarm`, whose `wrap` method returns a
`SwarmOptimizer`. A cluster's job imports a copy of the folder `peers/cluster` as `cluster`, so it does not need
Tapestry itself."""
_CLUSTER_NAMES_BY_MODULE = {
    "peers.cluster.job": ("await_gateway", "Gateway", "GatewayError"),
    "peers.cluster.engine": ("Engine",),
}
"""The names that the manual and the examples use, besides `swarm.__all__`."""
_NEVER_CONSTRUCTED = ("Swarm", "SwarmOptimizer")
"""The classes whose constructors are left out, because users get their instances from `swarm.join` and `wrap`."""
_INTERNAL_PREFIXES = ("_", "on_", "where", "wait_until", "has_own_node", "watch_loop", "release_loop", "finish")
"""Prefixes of methods that only Tapestry or transformers calls."""
_OPTIMIZER_HOOKS = (
    "receipt",
    "on_update",
    "score_with",
    "score_pieces_with",
    "handed_over",
    "add_evaluation",
    "at_final_base",
    "base_N",
    "stored_base_N",
)
"""The members of `SwarmOptimizer` through which Tapestry's own trainers attach to it."""
_HIDDEN_MEMBERS = {
    "Swarm": ("has_processes",),
    "SwarmOptimizer": (*_OPTIMIZER_HOOKS, "interrupt"),
    "DiLoCo": ("offer", "average"),
}
_SIGNATURE_WIDTH = 80
"""A longer signature gets one line for each parameter."""


def _format_annotation(node: ast.expr) -> str:
    """Return the source text of a type annotation, without quotes around it."""
    return str(node.value) if isinstance(node, ast.Constant) else ast.unparse(node)


def _format_parameter(parameter: ast.arg, default: ast.expr | None = None) -> str:
    text = f"{parameter.arg}: {_format_annotation(parameter.annotation)}"
    if default is not None:
        text += f" = {ast.unparse(default)}"
    return text


def _format_parameters(arguments: ast.arguments) -> list[str]:
    """Return each entry between the parentheses of a signature, except `self`."""
    positional = [
        parameter for parameter in (*arguments.posonlyargs, *arguments.args) if parameter.arg not in ("self", "cls")
    ]
    # `ast` lists defaults only for the last positional parameters.
    required_count = len(positional) - len(arguments.defaults)
    defaults = [None] * required_count + arguments.defaults
    entries = [_format_parameter(parameter, default) for parameter, default in zip(positional, defaults, strict=True)]

    if arguments.vararg:
        entries.append(f"*{_format_parameter(arguments.vararg)}")
    elif arguments.kwonlyargs:
        entries.append("*")
    for parameter, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        entries.append(_format_parameter(parameter, default))
    if arguments.kwarg:
        entries.append(f"**{_format_parameter(arguments.kwarg)}")
    return entries


def _format_signature(name: str, function: ast.FunctionDef) -> str:
    return_type = _format_annotation(function.returns)
    decorators = [ast.unparse(decorator) for decorator in function.decorator_list]
    if "property" in decorators:
        return f"{name}: {return_type}"

    entries = _format_parameters(function.args)
    parameters = ", ".join(entries)
    if len(name + parameters + return_type) > _SIGNATURE_WIDTH:
        parameters = "\n" + "".join(f"    {entry},\n" for entry in entries)
    if return_type == "None":
        return f"{name}({parameters})"
    return f"{name}({parameters}) -> {return_type}"


def _document_function(name: str, function: ast.FunctionDef) -> Blocks:
    yield format_code_block(_format_signature(name, function), "python")
    yield from format_docstring(ast.get_docstring(function))


def _format_attributes(constructor: ast.FunctionDef, hidden_names: tuple[str, ...]) -> str:
    """Return a table of the public attributes that have a docstring in a constructor."""
    rows = []
    for name, meaning in read_assignment_docstrings(constructor).items():
        if not name.startswith("_") and name not in hidden_names:
            rows.append((f"`{name}`", meaning))
    return format_table(("attribute", "meaning"), rows)


def _document_class(cls: ast.ClassDef) -> Blocks:
    """Yield a class's documentation. Methods without a docstring are left out, such as those that override torch's."""
    yield from format_docstring(ast.get_docstring(cls))

    hidden_names = _HIDDEN_MEMBERS.get(cls.name, ())
    methods = [node for node in cls.body if isinstance(node, ast.FunctionDef)]
    for method in methods:
        is_internal = method.name.startswith(_INTERNAL_PREFIXES) or method.name in hidden_names
        if method.name == "__init__":
            if cls.name not in _NEVER_CONSTRUCTED:
                yield from _document_function(cls.name, method)
            yield _format_attributes(method, hidden_names)
        elif not is_internal and ast.get_docstring(method):
            yield f"### `{cls.name}.{method.name}`"
            yield from _document_function(method.name, method)


def _document_name(name: str, *, defined_in: str, imported_from: str) -> Blocks:
    """Yield the section of a class or function."""
    yield f"## `{name}`"
    yield f"In `{imported_from}`."
    definition = find_definition(defined_in, name)
    if isinstance(definition, ast.ClassDef):
        yield from _document_class(definition)
    else:
        yield from _document_function(name, definition)


def generate_page() -> Blocks:
    yield "# Python API"
    yield _INTRODUCTION

    exports = [getattr(swarm, name) for name in swarm.__all__ if name not in swarm._LAZY_MODULES]
    errors = [export for export in exports if isinstance(export, type) and issubclass(export, Exception)]
    for export in exports:
        if export not in errors:
            yield from _document_name(export.__name__, defined_in=export.__module__, imported_from="swarm")
    for name, module in swarm._LAZY_MODULES.items():
        yield from _document_name(name, defined_in=module, imported_from="swarm")
    for module, names in _CLUSTER_NAMES_BY_MODULE.items():
        for name in names:
            yield from _document_name(name, defined_in=module, imported_from=module.removeprefix("peers."))

    yield "## Exceptions"
    yield format_paragraph(
        "`swarm` exports these exceptions. The `code` of a `PolicyError` is a [reason code](events.md#reason-codes)."
    )
    rows = [(f"`{error.__name__}`", f"`{error.__base__.__name__}`", escape(error.__doc__)) for error in errors]
    yield format_table(("exception", "base class", "meaning"), rows)
