"""No placeholder in a message, a help text or a page is a valid value: a line that is pasted unchanged is refused.

Paths are left out, since every word is one.
"""

import ast
import re
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import peers
from peers.cli import arguments
from peers.cli.corpus import source as labels
from peers.data.policy_help import policy_errors, policy_text
from peers.running.options import parse_sandbox_level
from peers.running.pausing import parse_hours
from swarm.charter.countries import code_of
from swarm.charter.rules import is_jurisdiction
from swarm.errors import UsageError
from swarm.net.addresses import parse_join_address
from swarm.net.invite import decode
from tests.unit.peers.cli.commands import COMMANDS

ROOT = Path(peers.__file__).parents[1]
READERS: dict[str, Callable[[str], object]] = {
    "--jurisdiction": lambda text: code_of(text, ""),
    "--region": arguments.parse_region,
    "--licence": labels.parse_open_licence,
    "--hours": parse_hours,
    "--sandbox": parse_sandbox_level,
    "--invite": decode,
    **dict.fromkeys(("--join", "--address", "--bootstrap"), parse_join_address),
    **dict.fromkeys(
        ("--peer", "--founder", "--genesis", "--member"), lambda text: arguments.parse_voting_peer(text, "")
    ),
}
"""Options whose value is signed, or decides where a peer goes."""
EXAMPLES = {("--jurisdiction", "DE"), ("--licence", "MIT")}
"""Valid values that examples may use."""
_USE = re.compile(r"(--[a-z-]+)[ =]([A-Z][A-Z_=,.-]*[A-Z])(?![\w-])")


def strings(source: str) -> Iterator[str]:
    """Yields an f-string once for each text that one of its fields may produce, such as that of `x or "CC"`."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            for before, field in zip(node.values, node.values[1:], strict=False):
                texts = (each.value for each in ast.walk(field) if isinstance(each, ast.Constant))
                yield from (f"{before.value}{text}" for text in texts if isinstance(before, ast.Constant))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def texts() -> Iterator[str]:
    for package in ("swarm", "peers", "bootstrap", "benchmarks", "examples"):
        sources = (path.read_text() for path in (ROOT / package).rglob("*.py"))
        yield from (text for source in sources if any(map(source.__contains__, READERS)) for text in strings(source))
    yield from (
        path.read_text() for path in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md"))
    )
    yield from (f"{each.opts[0]} {each.metavar}" for command in COMMANDS.values() for each in command.params)


def valid(found: Iterator[str]) -> set[tuple[str, str]]:
    def is_valid(option: str, word: str) -> bool:
        try:
            READERS[option](word)
        except UsageError:
            return False
        return True

    uses = {(option, word) for text in found for option, word in _USE.findall(text) if option in READERS}
    return {use for use in uses - EXAMPLES if is_valid(*use)}


def test_no_placeholder_is_a_valid_value() -> None:
    assert not valid(texts())


@pytest.mark.parametrize("source", ["f'admit --jurisdiction {typed or \"CC\"}'", "'--region NAME=CC,CC'"])
def test_check_detects_the_placeholders_of_an_earlier_release(source: str) -> None:
    assert valid(strings(source))


def test_a_suggested_policy_invents_no_country(tmp_path: Path) -> None:
    assert not is_jurisdiction(tomllib.loads(policy_text(["*"], None))["dataset"][0]["residency"])
    assert tomllib.loads(policy_text(["*"], "FR"))["dataset"][0]["residency"] == "FR"
    (tmp_path / "policy.toml").write_text('version = 2\n[[dataset]]\nname = "a"\n')
    (missing,) = policy_errors(tmp_path / "policy.toml", None)
    assert not is_jurisdiction(re.findall(r'residency = "(.*?)"', str(missing))[0])
