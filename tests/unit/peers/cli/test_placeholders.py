"""No placeholder in a message, a help text or a page is a valid value: a line that is pasted unchanged is refused.

For example, an earlier release printed `--jurisdiction CC`, which is the code of the Cocos Islands. The test collects
every word in capitals that follows certain options, and gives it to that option's parser. Options that take a path are
left out, since every word is a valid path.
"""

import ast
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from peers.cli import arguments
from peers.cli.corpus.source import parse_open_licence
from peers.data.policy_help import policy_errors, policy_text
from peers.running.options import parse_sandbox_level
from peers.running.pausing import parse_hours
from swarm.charter.countries import code_of
from swarm.charter.rules import is_jurisdiction
from swarm.errors import UsageError
from swarm.net.addresses import parse_join_address
from swarm.net.invite import decode
from tests.paths import ROOT
from tests.unit.peers.cli.commands import COMMANDS


def parse_peer(text: str) -> object:
    return arguments.parse_voting_peer(text, option="")


PARSERS: dict[str, Callable[[str], object]] = {
    "--jurisdiction": lambda text: code_of(text, option=""),
    "--region": arguments.parse_region,
    "--licence": parse_open_licence,
    "--hours": parse_hours,
    "--sandbox": parse_sandbox_level,
    "--invite": decode,
    **dict.fromkeys(("--join", "--address", "--bootstrap"), parse_join_address),
    **dict.fromkeys(("--peer", "--founder", "--genesis", "--member"), parse_peer),
}
"""The options whose value is signed, or decides where a peer connects."""
DELIBERATE_EXAMPLES = {"--jurisdiction DE", "--licence MIT"}
OPTION_WITH_CAPITALS = re.compile(r"(--[a-z-]+)[ =]([A-Z][A-Z_=,.-]*[A-Z])(?![\w-])")


def strings_in_source(source: str) -> Iterator[str]:
    """Yield all string constants, and the text that a constant within an f-string's field may produce."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            yield from expand_fields(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def expand_fields(f_string: ast.JoinedStr) -> Iterator[str]:
    """Join each constant in a field to the text before it, so that f"--a {x or 'CC'}" yields "--a CC"."""
    for text, field in pairwise(f_string.values):
        if not isinstance(text, ast.Constant):
            continue
        for node in ast.walk(field):
            if isinstance(node, ast.Constant):
                yield f"{text.value}{node.value}"


def texts_that_users_see() -> Iterator[str]:
    for package in ("swarm", "peers", "bootstrap", "benchmarks", "examples"):
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            if any(option in source for option in PARSERS):  # parsing every file would be slow
                yield from strings_in_source(source)
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md")):
        yield page.read_text()
    for command in COMMANDS.values():
        for parameter in command.params:
            yield f"{parameter.opts[0]} {parameter.metavar}"


def is_valid(option: str, value: str) -> bool:
    try:
        PARSERS[option](value)
    except UsageError:
        return False
    return True


def find_valid_placeholders(texts: Iterable[str]) -> set[str]:
    valid = set[str]()
    for text in texts:
        for option, placeholder in OPTION_WITH_CAPITALS.findall(text):
            if option in PARSERS and is_valid(option, placeholder):
                valid.add(f"{option} {placeholder}")
    return valid - DELIBERATE_EXAMPLES


def test_no_placeholder_is_a_valid_value() -> None:
    assert not find_valid_placeholders(texts_that_users_see())


@pytest.mark.parametrize("source", ["f'admit --jurisdiction {typed or \"CC\"}'", "'--region NAME=CC,CC'"])
def test_check_detects_the_placeholders_of_an_earlier_release(source: str) -> None:
    assert find_valid_placeholders(strings_in_source(source))


def test_a_suggested_policy_invents_no_country() -> None:
    def suggest_residency(jurisdiction: str | None) -> str:
        return tomllib.loads(policy_text(["*"], jurisdiction))["dataset"][0]["residency"]

    assert not is_jurisdiction(suggest_residency(jurisdiction=None))
    assert suggest_residency(jurisdiction="FR") == "FR"


def test_the_error_for_an_incomplete_policy_invents_no_country(tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text('version = 2\n[[dataset]]\nname = "a"\n')

    (error,) = policy_errors(tmp_path / "policy.toml", jurisdiction=None)

    suggested_residency = re.findall(r'residency = "(.*?)"', str(error))[0]
    assert not is_jurisdiction(suggested_residency)
