"""A printed command can be pasted into a shell, whatever its paths and names contain.

Every path or name in such a command must pass through `shell_word`, which quotes it. The first tests check that in the
source, and the others paste real output into bash.
"""

import ast
import os
import random
import re
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from peers.cli.app import app
from peers.terminal.wrapping import print_line
from swarm.identity.key import Identity
from swarm.text.escaping import one_line, shell_word
from tests.source_files import SHIPPED, name_of, syntax_nodes

PROGRAMS = "tapestry|chmod|chown|rm|mv|cp|ln|mkdir|sudo|systemctl|ssh|scp|rsync|iconv|unzip|ocrmypdf|pip install"
COMMAND = re.compile(
    rf"\b(?:{PROGRAMS}) [^`\n]*"  # up to the end of its line
    r"|(?<![\w}])`(?:[a-z][\w-]*|\{[^}]*\}) [^`\n]*`"  # any program, between backticks
    r"|(?:^|\}|\b(?:give|take|add|with|in)) --[a-z0-9-]+[ =]\{[^}]*\}"  # an option that is advised or appended
)
"""Matches the commands in a message, in which each interpolated expression is written as `{expression}`."""

INVITES = {"invite", "visit.invite", "self.invite", "draft.py:text", "members.py:invitation"}
IDS = {"peer_id", "findings.peer_id", "''.join(peers)", "run.id", "short_id", "preview.fields['proposal']", "uuids"}
CODES = {"code", "codeor'COUNTRY'", "dataset.residency", "codec", "override", "running_version()"}
NUMBERS = {
    "1",
    "_LARGE_PARAMETERS",
    "context",
    "CPU_TFLOPS",
    "day.MAX_DOWNLOADING",
    "faults",
    "first_round",
    "good_round",
    "inner_lr",
    "jump.before",
    "last_round",
    "max_faults(votes)",
    "max_tflops",
    "min(hard,_SUGGESTED_DESCRIPTORS)",
    "most",
    "user_id()",
    "port",
    "rate",
    "rounds",
    "safe_rate",
    "seeds",
    "setup.outer.lr",
    "setup.peers",
    "warnings.py:round_number",
}
OWN_TEXTS = {
    "_INDEX",
    "app.py:name",
    "app.py:purpose",
    "hosting.py:server_arguments",
    "output.py:command",
    "pausing.py:name",
    "run.py:options",
    "run.py:part",
    "setting.py:*arguments",
}
NEED_NO_QUOTES = INVITES | IDS | CODES | NUMBERS | OWN_TEXTS
"""Expressions whose values are safe in a shell, written without spaces. A vague name counts only in its file."""

AWKWARD_NAMES = [
    "a b",
    "a  b",
    "it's",
    '5" disk',
    "$HOME",
    "-x",
    "~",
    "[red]x[/red]",
    ":smile: !",
    "a\u3000b",
    "a\tb\n",
    "\udce4*",
]


def as_template(node: ast.AST) -> str:
    """Return the text that an expression builds, with `{expression}` in place of each part that is no literal."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(as_template, parts))
        case ast.BinOp(left=first, op=ast.Add(), right=second) | ast.IfExp(body=first, orelse=second):
            return as_template(first) + as_template(second)
        case ast.FormattedValue(value=value):
            return as_template(value)
        case ast.Call(func=ast.Attribute(ast.Constant(" "), "join"), args=[ast.List(items) | ast.Tuple(items)]):
            return " ".join(map(as_template, items))
        case ast.Call(func=ast.Attribute(ast.Constant(str(text)), "format")):
            return text
        case _:
            return "{" + re.sub(r"[{}` ]", "", ast.unparse(node)) + "}"


def quoted_variables(nodes: Sequence[ast.AST]) -> set[str]:
    """Return the variables that are assigned the result of `shell_word`."""
    variables: set[str] = set()
    for node in nodes:
        is_computed = isinstance(node, ast.Assign) and isinstance(node.value, ast.Call | ast.IfExp)
        if is_computed and "shell_word(" in ast.unparse(node.value):
            variables.add(ast.unparse(node.targets[0]))
    return variables


def unquoted_expressions(nodes: Sequence[ast.AST]) -> Iterator[tuple[int, str]]:
    """Yield the line and the text of each expression that a module puts into a command without quoting it."""
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    quoted = quoted_variables(nodes) if "shell_word" in names else set()
    for node in nodes:
        match node:
            case ast.JoinedStr() | ast.BinOp(op=ast.Add()) | ast.Call(func=ast.Attribute(value=ast.Constant())):
                commands = " ".join(COMMAND.findall(as_template(node)))
                for expression in re.findall(r"\{([^{}]*)\}", commands):
                    if "shell_word" not in expression and expression not in quoted:
                        yield node.lineno, expression
            case ast.Attribute(value=ast.Name("shlex"), attr="quote" | "join"):
                yield node.lineno, "shlex"  # it leaves a leading dash, which a program would read as an option
            case _:
                pass


def test_every_path_and_name_in_a_command_is_quoted() -> None:
    unquoted: set[str] = set()
    for path in SHIPPED:
        if path.name == "escaping.py":  # it implements `shell_word`
            continue
        for line, expression in unquoted_expressions(syntax_nodes(path)):
            if expression not in NEED_NO_QUOTES and f"{path.name}:{expression}" not in NEED_NO_QUOTES:
                unquoted.add(f"{name_of(path)}:{line}: {expression}")

    assert not unquoted, "pass these through `shell_word`:\n" + "\n".join(sorted(unquoted))


@pytest.mark.parametrize(
    "source",
    [
        'f"next: tapestry export {out}"',
        'f"run `gunzip {out}` first"',
        'f"give --state {out}"',
        'f"{line} --state={out!r}"',
        '"tapestry export " + out',
        '" ".join(["tapestry", "export", out])',
        '"tapestry export {out}".format(out=out)',
    ],
)
def test_check_recognises_each_way_to_write_a_command(source: str) -> None:
    nodes = list(ast.walk(ast.parse(source)))

    assert set(unquoted_expressions(nodes)) == {(1, "out")}


def parse_with_bash(line: str) -> list[str]:
    """Return the arguments that a program gets if this line is pasted into bash."""
    bash = subprocess.run(["bash", "-c", f"printf '%s\\0' {line}"], capture_output=True, check=True)
    return os.fsdecode(bash.stdout).split("\0")[:-1]


def between_backticks(message: str) -> str:
    return message.split("`")[1]


def test_path_can_be_pasted_however_narrow_the_terminal_is(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(0)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((rng.randrange(10, 90), 24)))
    fragments = [*AWKWARD_NAMES, "'", "\\"]
    paths = [Path(" ".join(rng.choices(fragments, k=rng.randint(1, 4)))) for _ in range(400)]

    for path in paths:
        print_line(Console(file=sys.stdout), one_line(f"{path} is no build: type `{shell_word(path)}`"))

    lines = capfd.readouterr().out.splitlines()
    arguments = parse_with_bash(" ".join(map(between_backticks, lines)))
    assert list(map(Path, arguments)) == paths
    assert not any(argument.startswith(("-", "~")) for argument in arguments)
    # Long lines are wrapped by padding them with spaces, so this shows that some were.
    assert any("is no build: type `" not in line for line in lines)


@pytest.mark.parametrize("folder", AWKWARD_NAMES)
def test_command_that_an_error_recommends_works(folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    key = Path(folder, "my.key")
    key.parent.mkdir(parents=True)
    Identity.generate().save(key)
    key.chmod(0o644)  # A key that others can read is refused, with a `chmod` command as the remedy.

    error = CliRunner().invoke(app, ["keys", "show", f"./{key}"]).stderr
    subprocess.run(parse_with_bash(between_backticks(error)), check=True)

    assert stat.S_IMODE(key.stat().st_mode) == 0o600
