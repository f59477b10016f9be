"""The library's names: `swarm.__all__`, and the classes that a program meets through them."""

import ast
import inspect
import sys
import textwrap
from importlib import import_module
from types import ModuleType
from typing import Any
from unittest import mock

import swarm
from swarm.diloco.optimizer import SwarmOptimizer
from tests.compat.programs.fields import default_as_json
from tests.compat.programs.type_text import text_of

_OURS = ("swarm", "peers")
_GIVEN = ("Swarm", "SwarmOptimizer")
"""Classes that only the library instantiates, so their constructors are not pinned."""
_HUGGING_FACE = ("TapestryCallback", "lora_config", "frozen_folder")
_PROTOCOLS = ("__enter__", "__exit__")


def public_names() -> dict[str, Any]:
    found = {name: _described(getattr(swarm, name)) for name in swarm.__all__ if name not in _HUGGING_FACE}
    found |= {"SwarmOptimizer": _described(SwarmOptimizer)} | _hugging_face_names()
    return dict(sorted(found.items()))


def _hugging_face_names() -> dict[str, Any]:
    """The names for Hugging Face's libraries, without the Trainer itself, which takes ten seconds to import."""
    names = ("TrainerCallback", "TrainerControl", "TrainerState", "TrainingArguments")
    transformers = ModuleType("transformers")
    vars(transformers).update({name: type(name, (), {}) for name in names})
    with mock.patch.dict(sys.modules, transformers=transformers):
        module = import_module("peers.hugging_face")
        return {name: _described(getattr(module, name)) for name in _HUGGING_FACE if hasattr(module, name)}


def _described(thing: Any) -> dict[str, Any]:
    if not inspect.isclass(thing):
        return _function(inspect.signature(thing))
    above = [each.__name__ for each in thing.__mro__[1:] if each is not object]
    return {"kind": "class", "bases": above, "members": dict(sorted(_members(thing).items()))}


def _members(owner: type) -> dict[str, Any]:
    """The names that a program can use of a class and its objects."""
    found: dict[str, Any] = {}
    for each in reversed(owner.__mro__):
        if each.__module__.partition(".")[0] not in _OURS:
            continue
        found |= _attributes(each)
        for name, member in vars(each).items():
            is_used = not name.startswith("_") or name in _PROTOCOLS
            if not is_used and (name != "__init__" or owner.__name__ in _GIVEN):
                continue
            if isinstance(member, property):
                found[name] = {"kind": "value", "type": text_of(inspect.signature(member.fget).return_annotation)}
            elif inspect.isfunction(member):
                signature = inspect.signature(member)
                without_self = list(signature.parameters.values())[1:]
                found[name] = _function(signature.replace(parameters=without_self))
    return found


def _attributes(owner: type) -> dict[str, Any]:
    """Public attributes that a class's methods set on `self`, with their types where those are written."""
    types: dict[str, str] = {}
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(owner)))):
        match node:
            case ast.Assign(targets=targets):
                types = dict.fromkeys(_own(targets), "Any") | types
            case ast.AnnAssign(target=target, annotation=annotation):
                types |= dict.fromkeys(_own([target]), text_of(ast.unparse(annotation)))
            case _:
                pass
    return {name: {"kind": "value", "type": text} for name, text in types.items()}


def _own(targets: list[ast.expr]) -> list[str]:
    """Public names among `self.a, self.b = ...`."""
    flat = [each for target in targets for each in (target.elts if isinstance(target, ast.Tuple) else [target])]
    return [
        each.attr
        for each in flat
        if isinstance(each, ast.Attribute) and ast.unparse(each.value) == "self" and not each.attr.startswith("_")
    ]


def _function(signature: inspect.Signature) -> dict[str, Any]:
    parameters: dict[str, Any] = {}
    for position, parameter in enumerate(signature.parameters.values()):
        name = parameter.name
        slot = {"type": text_of(parameter.annotation)}
        match parameter.kind:
            case inspect.Parameter.VAR_POSITIONAL:
                name, slot["default"] = f"*{name}", []
            case inspect.Parameter.VAR_KEYWORD:
                name, slot["default"] = f"**{name}", {}
            case inspect.Parameter.KEYWORD_ONLY:
                pass
            case _:
                slot["position"] = position
        if parameter.default is not inspect.Parameter.empty:
            slot["default"] = default_as_json(parameter.default)
        parameters[name] = slot
    return {"kind": "function", "parameters": parameters, "returns": text_of(signature.return_annotation)}
