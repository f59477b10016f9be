"""A printed command can be pasted into a shell, whatever its paths and names contain."""

import ast
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from peers.cli.app import app
from peers.terminal.wrapping import print_line
from swarm.identity.key import Identity
from swarm.text.escaping import one_line, shell_word

ROOT = Path(__file__).parents[3]
PROGRAMS = "tapestry|chmod|chown|rm|mv|cp|ln|mkdir|sudo|systemctl|ssh|scp|rsync|iconv|unzip|ocrmypdf|pip install"
COMMAND = re.compile(
    rf"\b(?:{PROGRAMS}) [^`\n]*"  # up to the end of its line
    r"|(?<![\w}])`(?:[a-z][\w-]*|\{[^}]*\}) [^`\n]*`"  # any program, between backticks
    r"|(?:^|\}|\b(?:give|take|add|with|in)) --[a-z0-9-]+[ =]\{[^}]*\}"  # an option that is advised or appended
)
PLAIN = {
    *("invite", "visit.invite", "encode(decode_any(options.invite))", "draft.py:text", "members.py:invitation"),
    *("peer_id", "findings.peer_id", "''.join(peers)", "run.id", "short_id", "preview.fields['proposal']", "uuids"),
    *("code", "codeor'COUNTRY'", "dataset.residency", "codec", "override", "running_version()"),
    *(
        "rate",
        "safe_rate",
        "most",
        "context",
        "port",
        "rounds",
        "seeds",
        "good_round",
        "1",
        "jump.before",
        "os.getuid()",
    ),
    *(
        "min(hard,_SUGGESTED_DESCRIPTORS)",
        "setup.peers",
        "setup.outer.lr",
        "day.MAX_DOWNLOADING",
        "CPU_TFLOPS",
        "_LARGE_PARAMETERS",
    ),
    *("_INDEX", "'--dataFOLDER'*(notfigures.has_text)", "output.py:command", "pausing.py:name"),
    *("app.py:name", "app.py:purpose", "max_tflops"),
    *("run.py:part", "run.py:options", "setting.py:*arguments"),
}
"""Expressions that are numbers, ids, invites or our own words. A vague one is listed with its file."""
ODD = [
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


def unquoted(source: str) -> Iterator[tuple[int, str]]:
    """The expressions that a module puts into commands as they are, each with its line."""
    nodes = list(ast.walk(ast.parse(source)))

    def text_of(node: ast.AST) -> str:
        match node:
            case ast.Constant(str() as text):
                return text
            case ast.JoinedStr(parts):
                return "".join(map(text_of, parts))
            case ast.BinOp(left, ast.Add(), right) | ast.IfExp(_, left, right):
                return text_of(left) + text_of(right)
            case ast.FormattedValue(value):
                return text_of(value)
            case ast.Call(ast.Attribute(ast.Constant(" "), "join"), [ast.List(words) | ast.Tuple(words)]):
                return " ".join(map(text_of, words))
            case ast.Call(ast.Attribute(ast.Constant(str() as text), "format")):
                return text
            case _:
                return "{" + re.sub(r"[{}` ]", "", ast.unparse(node)) + "}"

    assigned = (node for node in nodes if isinstance(node, ast.Assign) and isinstance(node.value, ast.Call | ast.IfExp))
    quoted = {ast.unparse(node.targets[0]) for node in assigned if "shell_word(" in ast.unparse(node.value)}
    for node in nodes:
        match node:
            case ast.JoinedStr() | ast.BinOp(op=ast.Add()) | ast.Call(ast.Attribute(ast.Constant())):
                used = re.findall(r"\{([^{}]*)\}", " ".join(COMMAND.findall(text_of(node))))
                yield from ((node.lineno, each) for each in used if "shell_word" not in each and each not in quoted)
            case ast.Attribute(ast.Name("shlex"), "quote" | "join"):
                yield node.lineno, "shlex"
            case _:
                pass


def test_every_path_and_name_in_a_command_is_quoted() -> None:
    paths = (path for top in ("swarm", "peers", "bootstrap", "benchmarks") for path in (ROOT / top).rglob("*.py"))
    found = {
        f"{path.relative_to(ROOT)}:{line}: {expression}"
        for path in paths
        for line, expression in unquoted(path.read_text())
        if PLAIN.isdisjoint((expression, f"{path.name}:{expression}")) and path.name != "escaping.py"
    }
    assert not found, "pass these through `shell_word`:\n" + "\n".join(sorted(found))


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
def test_the_guard_sees_each_way_to_write_a_command(source: str) -> None:
    assert set(unquoted(source)) == {(1, "out")}


def pasted(words: str) -> list[str]:
    """The arguments that a program gets from bash."""
    done = subprocess.run(["bash", "-c", f"printf '%s\\0' {words}"], capture_output=True, check=True)
    return os.fsdecode(done.stdout).split("\0")[:-1]


def test_a_path_survives_every_width_of_the_terminal(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(0)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((rng.randrange(10, 90), 24)))
    paths = [Path(" ".join(rng.choices([*ODD, "'", "\\"], k=rng.randint(1, 4)))) for _ in range(400)]
    for path in paths:
        print_line(Console(file=sys.stdout), one_line(f"{path} is no build: type `{shell_word(path)}`"))
    lines = capfd.readouterr().out.splitlines()
    words = pasted(" ".join(line.split("`")[1] for line in lines))
    assert list(map(Path, words)) == paths
    assert not any(word[0] in "-~" for word in words)
    assert any("is no build: type `" not in line for line in lines), "some rows were filled up between words"


@pytest.mark.parametrize("name", ODD)
def test_the_remedy_in_an_error_works(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(name).mkdir(parents=True)
    Identity.generate().save(key := Path(name, "my.key"))
    key.chmod(0o644)
    subprocess.run(pasted(CliRunner().invoke(app, ["keys", "show", f"./{key}"]).stderr.split("`")[1]), check=True)
    assert key.stat().st_mode & 0o777 == 0o600
