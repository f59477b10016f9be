"""Describes the library's Python names: those in `swarm.__all__`, and the classes that a program meets through them."""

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

_OWN_PACKAGES = ("swarm", "peers")
_BUILT_BY_LIBRARY = ("Swarm", "SwarmOptimizer")
"""Classes that only the library instantiates, so their constructors are not pinned."""
_HUGGING_FACE = ("TapestryCallback", "lora_config", "frozen_folder")
_PUBLIC_DUNDERS = ("__enter__", "__exit__")


def public_names() -> dict[str, Any]:
    """Describe every public function and class, by its name."""
    descriptions = {name: _describe(getattr(swarm, name)) for name in swarm.__all__ if name not in _HUGGING_FACE}
    descriptions["SwarmOptimizer"] = _describe(SwarmOptimizer)
    descriptions |= _hugging_face_names()
    return dict(sorted(descriptions.items()))


def _hugging_face_names() -> dict[str, Any]:
    """Describe the names for Hugging Face's libraries, with a stand-in for transformers, which imports slowly."""
    names = ("TrainerCallback", "TrainerControl", "TrainerState", "TrainingArguments")
    transformers = ModuleType("transformers")
    vars(transformers).update({name: type(name, (), {}) for name in names})
    with mock.patch.dict(sys.modules, transformers=transformers):
        module = import_module("peers.hugging_face")
        return {name: _describe(getattr(module, name)) for name in _HUGGING_FACE if hasattr(module, name)}


def _describe(function_or_class: Any) -> dict[str, Any]:
    if not inspect.isclass(function_or_class):
        return _describe_signature(inspect.signature(function_or_class))
    bases = [base.__name__ for base in function_or_class.__mro__[1:] if base is not object]
    return {"kind": "class", "bases": bases, "members": dict(sorted(_describe_members(function_or_class).items()))}


def _describe_members(owner: type) -> dict[str, Any]:
    """Describe the attributes, properties and methods that a program can use, including those from our base classes."""
    members: dict[str, Any] = {}
    for defining_class in reversed(owner.__mro__):
        if defining_class.__module__.partition(".")[0] not in _OWN_PACKAGES:
            continue
        members |= _describe_attributes(defining_class)
        for name, member in vars(defining_class).items():
            if not _is_public(name, owner):
                continue
            if isinstance(member, property):
                members[name] = {"kind": "value", "type": text_of(inspect.signature(member.fget).return_annotation)}
            elif inspect.isfunction(member):
                signature = inspect.signature(member)
                without_self = list(signature.parameters.values())[1:]
                members[name] = _describe_signature(signature.replace(parameters=without_self))
    return members


def _is_public(member_name: str, owner: type) -> bool:
    if member_name == "__init__":
        return owner.__name__ not in _BUILT_BY_LIBRARY
    return not member_name.startswith("_") or member_name in _PUBLIC_DUNDERS


def _describe_attributes(owner: type) -> dict[str, Any]:
    """Describe the public attributes that a class's methods set on `self`. One without an annotation has type Any."""
    types: dict[str, str] = {}
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(owner)))):
        if isinstance(node, ast.Assign):
            for name in _assigned_attributes(node.targets):
                types.setdefault(name, "Any")
        elif isinstance(node, ast.AnnAssign):
            for name in _assigned_attributes([node.target]):
                types[name] = text_of(ast.unparse(node.annotation))
    return {name: {"kind": "value", "type": text} for name, text in types.items()}


def _assigned_attributes(targets: list[ast.expr]) -> list[str]:
    """Return the public names that an assignment such as `self.a, self.b = ...` sets."""
    names = []
    for target in targets:
        elements = target.elts if isinstance(target, ast.Tuple) else [target]
        for element in elements:
            if isinstance(element, ast.Attribute) and ast.unparse(element.value) == "self":
                names.append(element.attr)
    return [name for name in names if not name.startswith("_")]


def _describe_signature(signature: inspect.Signature) -> dict[str, Any]:
    parameters: dict[str, Any] = {}
    for position, parameter in enumerate(signature.parameters.values()):
        name = parameter.name
        description = {"type": text_of(parameter.annotation)}
        if parameter.kind is inspect.Parameter.VAR_POSITIONAL:
            name = f"*{name}"
            description["default"] = []
        elif parameter.kind is inspect.Parameter.VAR_KEYWORD:
            name = f"**{name}"
            description["default"] = {}
        elif parameter.kind is not inspect.Parameter.KEYWORD_ONLY:
            description["position"] = position
        if parameter.default is not inspect.Parameter.empty:
            description["default"] = default_as_json(parameter.default)
        parameters[name] = description
    return {"kind": "function", "parameters": parameters, "returns": text_of(signature.return_annotation)}
