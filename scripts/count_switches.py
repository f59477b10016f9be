"""Counts the conditions in `swarm` that test the charter's behavioural switches, outside factories and legacy rules.

    python scripts/count_switches.py [CHECKOUT] [--list SWITCH]

A *condition* is the test of a branch, loop, filter or assertion, or a boolean expression anywhere else. It tests a
switch if it takes its truth, compares it with a constant, or asks for its class. A *flag* passes a switch on, and
counts like it. It is a variable, field, parameter or function whose value depends on switches alone, or a
boolean constant in the classes among which a factory chooses. A *factory* is a function that names a legacy class.

Names are matched without their types, so check surprising figures with `--list`.
"""

import argparse
import ast
import gc
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

SWITCHES = {
    "tolerated faults": r"(quorum|voter_set|voters|^self)\.faults|\.max_faults",
    "kind of quorum": r"quorum\.kind",
    "spread committee": r"quorum\.spread",
    "training alone": r"quorum\.island",
    "secure sums": r"^(SecureSum|Mean)|\.secure",
    "masking in groups": r"(aggregation|secure)\.group_size|\.masks_in_groups",
    "masking across regions": r"\.across_regions",
    "verified means": r"reduce\.verified",
    "inner products": r"aggregation\.checked|\.checks_means",
    "guards": r"aggregation\.guarded|\.is_guarded",
    "levels": r"reduce\.levels",
    "bounded claims": r"\.bounded_claims|\.bounds_claims",
    "spot checks": r"weights\.audited",
    "weights by tokens": r"weights\.policy",
    "scaled deadlines": r"\.slowest_bps",
    "due rule": r"training\.(due|round_seconds|target_tokens)",
    "mode": r"training\.mode",
    "waiting trainers": r"training\.waits",
    "late updates": r"training\.late",
    "outer optimizer": r"^(Nesterov|AdamW)|outer\.schedule|\.is_adaptive",
    "quality votes": r"^(NoFloor|QualityVotes)",
    "admission": r"admission\.(kind|volunteers)",
    "ordered log": r"\.ordered_log|\.has_log",
}
"""For each switch, how an expression that reads it ends."""
_PATTERNS = {switch: re.compile(f"({pattern})$") for switch, pattern in SWITCHES.items()}
_PROTOCOL = ("round", "reduce", "chain", "node")
_OTHER_FACTORIES = ("due_rule", "outer_rule")
"""The factories that have no legacy class to choose."""

Function = ast.FunctionDef | ast.AsyncFunctionDef
Scope = ast.Module | ast.ClassDef | Function
_ASSIGNMENTS = (ast.Assign, ast.AnnAssign)


@cache
def nodes_in(scope: Scope) -> list[ast.AST]:
    """Return the nodes of a scope, outer ones first, without the content of the functions and classes in it."""
    nodes = list(ast.iter_child_nodes(scope))
    for node in nodes:
        if not isinstance(node, Scope):
            nodes.extend(ast.iter_child_nodes(node))
    return nodes


@cache
def switches_named_by(operand: ast.expr) -> set[str]:
    if not isinstance(operand, ast.Name | ast.Attribute):
        return set()
    text = ast.unparse(operand)
    return {switch for switch, pattern in _PATTERNS.items() if pattern.search(text)}


def last_name(node: ast.AST) -> str:
    """Return the name in which a variable, an attribute or a call ends."""
    if isinstance(node, ast.Call):
        return last_name(node.func)
    return getattr(node, "attr", getattr(node, "id", ""))


def is_constant(node: ast.expr) -> bool:
    if isinstance(node, ast.Tuple | ast.Set | ast.List):
        return all(is_constant(element) for element in node.elts)
    return isinstance(node, ast.Constant)


@cache
def operands(node: ast.expr) -> list[ast.expr]:
    """Return the expressions whose truth, class or equality with a constant a condition tests."""
    match node:
        case ast.BoolOp(values=parts):
            return [operand for part in parts for operand in operands(part)]
        case ast.UnaryOp(op=ast.Not(), operand=inner) | ast.NamedExpr(value=inner):
            return operands(inner)
        case ast.Call(func=ast.Name(id="bool"), args=[inner]):
            return operands(inner)
        case ast.Call(func=ast.Name(id="isinstance"), args=[_, classes]):
            return [classes]
        case ast.Compare(left=left, comparators=[right]) if is_constant(right):
            return operands(left)
        case _:
            return [node]


def conditions_in(scope: Scope) -> Iterator[ast.expr]:
    """Yield a scope's conditions, but not the parts of one."""
    seen: set[ast.AST] = set()
    for node in nodes_in(scope):
        tests: list[ast.expr] = []
        match node:
            case ast.If() | ast.IfExp() | ast.While() | ast.Assert():
                tests = [node.test]
            case ast.comprehension():
                tests = node.ifs
            case ast.Match():
                tests = [node.subject]
            case ast.MatchClass():
                tests = [node.cls]
            case ast.expr() if operands(node) != [node]:
                tests = [node]
            case _:
                pass
        for test in tests:
            if test not in seen:
                parts = [part for operand in operands(test) for part in ast.walk(operand) if part is not operand]
                seen.update(set(ast.walk(test)).difference(parts))
                yield test


def only_result(function: Function) -> ast.expr | None:
    """Return the expression that a function returns, if it has just one."""
    results = [node.value for node in nodes_in(function) if isinstance(node, ast.Return)]
    return results[0] if len(results) == 1 else None


class Source:
    """The modules of a checkout's `swarm`, with the flags in them."""

    def __init__(self, checkout: Path) -> None:
        self.scopes: dict[Scope, Path] = {}
        self.factories: set[Scope] = set()
        for path in sorted((checkout / "swarm").rglob("*.py")):
            self._read(ast.parse(path.read_bytes()), path.relative_to(checkout))
        self._definitions: dict[str, list[Scope]] = defaultdict(list)
        for scope in self.scopes:
            self._definitions[getattr(scope, "name", "")].append(scope)

        self._flags: dict[tuple[Scope | None, str], set[str]] = {}
        """The switches behind each flag, by its function and name. Attributes and functions belong to no function."""
        known = -1
        while known < len(self._flags):
            known = len(self._flags)
            for scope in self.scopes:
                self._find_flags(scope)

    def _read(self, module: ast.Module, path: Path) -> None:
        imports = [node for node in ast.walk(module) if isinstance(node, ast.ImportFrom)]
        legacy_imports = [node for node in imports if (node.module or "").startswith("swarm.legacy")]
        legacy_names = {alias.asname or alias.name for node in legacy_imports for alias in node.names}
        for scope in ast.walk(module):
            if isinstance(scope, Scope):
                self.scopes[scope] = path
            if isinstance(scope, Function) and "legacy" not in path.parts:
                names = {last_name(node) for node in nodes_in(scope)}
                if names & legacy_names or scope.name in _OTHER_FACTORIES:
                    self.factories.add(scope)

    def switches_of(self, operand: ast.expr, scope: Scope) -> set[str]:
        """Return the switches that an expression reads, directly or through a flag."""
        name = last_name(operand)
        if not name:
            return set()
        is_variable = isinstance(operand, ast.Name) and name.islower()
        return switches_named_by(operand) or self._flags.get((scope if is_variable else None, name), set())

    def tested_by(self, condition: ast.expr, scope: Scope) -> set[str]:
        return {switch for operand in operands(condition) for switch in self.switches_of(operand, scope)}

    def _note(self, owner: Scope | None, name: str, value: ast.expr | None, scope: Scope) -> None:
        """Note a name as a flag if its value depends on switches alone."""
        if value is None:
            return
        if isinstance(value, ast.IfExp) and (is_constant(value.body) or is_constant(value.orelse)):
            results = [part.value for part in (value.body, value.orelse) if isinstance(part, ast.Constant)]
            if len(results) == 2 or None in results:
                value = value.test
        if all(self.switches_of(operand, scope) for operand in operands(value)):
            self._flags.setdefault((owner, name), self.tested_by(value, scope))

    def _find_flags(self, scope: Scope) -> None:
        if isinstance(scope, Function):
            self._note(None, scope.name, only_result(scope), scope)
        if scope in self.factories:
            self._find_constants(scope)
        for node in nodes_in(scope):
            if isinstance(node, _ASSIGNMENTS):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                self._note(scope if isinstance(target, ast.Name) else None, last_name(target), node.value, scope)
            elif isinstance(node, ast.Call) and last_name(node) in ("cls", "replace"):
                for keyword in node.keywords:
                    self._note(None, keyword.arg or "", keyword.value, scope)
            elif isinstance(node, ast.Call):
                for callee in self._definitions.get(last_name(node), ()):
                    self._find_arguments(node, callee, scope)

    def _find_arguments(self, call: ast.Call, callee: Scope, scope: Scope) -> None:
        """Note the parameters or fields to which a call passes a flag."""
        for member in callee.body if isinstance(callee, ast.ClassDef) else ():
            if isinstance(member, Function) and member.name == "__init__":
                callee = member
        if isinstance(callee, Function):
            owner = callee
            names = [parameter.arg for parameter in callee.args.args if parameter.arg not in ("self", "cls")]
        else:
            owner = None
            names = [last_name(member.target) for member in callee.body if isinstance(member, ast.AnnAssign)]
        arguments = dict(zip(names, call.args, strict=False))
        arguments |= {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
        for name, value in arguments.items():
            self._note(owner, name, value, scope)

    def _find_constants(self, factory: Scope) -> None:
        """Note the classes among which a factory chooses, and their members that are merely true or false."""
        switches = {switch for condition in conditions_in(factory) for switch in self.tested_by(condition, factory)}
        if not switches:
            return
        called = {last_name(node) for node in nodes_in(factory) if isinstance(node, ast.Call)}
        classes = [scope for name in called for scope in self._definitions[name] if isinstance(scope, ast.ClassDef)]
        values: dict[str, list[ast.expr | None]] = defaultdict(list)
        for chosen in classes:
            self._flags.setdefault((None, chosen.name), switches)
            for member in chosen.body:
                if isinstance(member, Function):
                    values[member.name].append(only_result(member))
                elif isinstance(member, ast.Assign):
                    values[last_name(member.targets[0])].append(member.value)
                elif isinstance(member, ast.AnnAssign):
                    values[last_name(member.target)].append(member.value)
        for name, results in values.items():
            if all(isinstance(result, ast.Constant) and isinstance(result.value, bool) for result in results):
                self._flags.setdefault((None, name), switches)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, nargs="?", default=Path(__file__).parent.parent)
    parser.add_argument("--list", choices=SWITCHES, metavar="SWITCH", help="print the conditions on this switch")
    arguments = parser.parse_args()

    gc.disable()  # All syntax trees live until the end, so collections would only take time.
    source = Source(arguments.checkout)
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    files: dict[str, set[Path]] = defaultdict(set)
    for scope, path in source.scopes.items():
        if scope in source.factories or "legacy" in path.parts:
            continue
        columns = (path.parts[1], "protocol", "all") if path.parts[1] in _PROTOCOL else ("other", "all")
        for condition in conditions_in(scope):
            switches = source.tested_by(condition, scope)
            if arguments.list in switches:
                print(f"{path}:{condition.lineno}: {ast.unparse(condition)}")
            for row in (*switches, "any switch") if switches else ():
                counts[row].update(columns)
                files[row].add(path)

    columns = (*_PROTOCOL, "protocol", "other", "all")
    print(" " * 22, *(f"{column:>8}" for column in (*columns, "files")))
    for row in (*SWITCHES, "any switch"):
        print(f"{row:22}", *(f"{counts[row][column]:8}" for column in columns), f"{len(files[row]):8}")


if __name__ == "__main__":
    main()
