"""Tests peers' display names: any script is accepted, and no name can break a terminal, a table or a page.

A user types a name with `--name`. The peer publishes it in a signed statement, together with its country and the time.
Other peers verify these statements, and keep the newest of each peer in a registry.
"""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.running import consent
from peers.running.options import PeerOptions
from swarm.errors import ProtocolError, UsageError
from swarm.net import wire
from swarm.storage.name_registry import MAX_NAME_BYTES, NAMES_FILE, NameRegistry, NameVerifier, load_names, read_name
from swarm.text import display_names
from tests.processes.commands import run_in_process
from tests.simulation import peer_identity
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES

RUN_ID = "ab" * 32
NAMES_IN_MANY_SCRIPTS = (
    "Küchen-PC",
    "ящик",
    "书房的电脑",
    "रसोई का कंप्यूटर",
    "رایانه\u200cی خانه",
    "မြို့",
    "บ้านพี่",
    "👩\u200d💻",
    "😀" * 40,
)


def id_of(peer: int) -> str:
    return peer_identity(peer).peer_id


def signed_name(
    name: str = "pc", *, peer: int = 0, at: int = 1, run_id: str = RUN_ID, country: str = "DE"
) -> wire.Sealed:
    """Return the statement in which the peer with this number announces a name at the time `at`."""
    return wire.seal(peer_identity(peer), wire.Name(run_id, name, country, at))


@pytest.mark.parametrize("name", [*NAMES_IN_MANY_SCRIPTS, *HOSTILE_NAMES])
def test_a_name_in_any_script_fits_into_a_statement(name: str) -> None:
    """Names that look like markup are accepted too, because displays escape them."""
    accepted = consent.parse_display_name(name)
    assert accepted
    assert accepted == display_names.normalise_name(name)

    statement = signed_name(accepted, at=2**40)  # a large time makes the statement as long as it can get

    assert read_name(statement, RUN_ID).name == accepted


def test_a_typed_name_is_composed_and_gets_single_spaces() -> None:
    assert consent.parse_display_name(" Cafe\u0301 \n\t\u2028pc ") == "Caf\u00e9 pc"


BAD_NAMES = [
    pytest.param("x" * 41, id="too long"),
    pytest.param("\x1b[2J", id="terminal escape"),
    pytest.param("a\x00", id="null"),
    pytest.param("a\u202eb", id="right-to-left override"),
    pytest.param("a\u2066", id="left-to-right isolate"),
    pytest.param("a\u200f", id="right-to-left mark"),
    pytest.param("\u3164", id="only an invisible filler"),
    pytest.param("\u200b", id="only a zero-width space"),
    pytest.param("z" + "\u0316" * 7, id="stacked accents"),
]
LONE_SURROGATE = pytest.param("\udc80", id="lone surrogate")
"""A command line can have this, but a statement cannot encode it."""


@pytest.mark.parametrize("name", [*BAD_NAMES, LONE_SURROGATE])
def test_a_bad_name_is_refused_when_typed(name: str) -> None:
    with pytest.raises(UsageError, match=r"^--name (has|stacks)"):
        consent.parse_display_name(name)


@pytest.mark.parametrize("name", BAD_NAMES)
def test_a_bad_name_that_another_peer_has_signed_is_not_shown(name: str) -> None:
    assert read_name(signed_name(name), RUN_ID).name == ""


def test_join_refuses_a_bad_name_before_it_makes_a_folder(tmp_path: Path) -> None:
    result = run_in_process("join", "--name", "a\x1b[2J", "--state", tmp_path / "state")

    assert result.returncode == 2
    assert "control character" in result.stderr
    assert not (tmp_path / "state").exists()


def test_a_name_is_remembered_changed_and_withdrawn(tmp_path: Path) -> None:
    def stored_after_start(name_option: str | None) -> str | None:
        consent.remember_name(tmp_path, name_option)
        return display_names.read_stored_name(tmp_path)

    assert display_names.read_stored_name(tmp_path) is None
    assert stored_after_start("attic") == "attic"
    assert stored_after_start(None) == "attic", "a start without --name keeps the name"
    assert stored_after_start("cellar") == "cellar"
    assert stored_after_start("") == "", "an empty name withdraws it"
    assert stored_after_start(None) == ""


def test_join_says_what_becomes_public(tmp_path: Path) -> None:
    consent.remember_name(tmp_path, "attic")

    with_stored_name = consent.describe_public_data(PeerOptions(state=tmp_path), id_of(0), "DE")
    with_name_withdrawn = consent.describe_public_data(PeerOptions(state=tmp_path, name=""), id_of(0), "DE")

    assert with_stored_name.endswith(f'id {id_of(0)[-8:]}, name "attic".')
    assert with_name_withdrawn.endswith(f"id {id_of(0)[-8:]}.")


@pytest.mark.parametrize(
    "statement",
    [
        pytest.param(replace(signed_name(peer=0), author=id_of(1)), id="forged author"),
        pytest.param(signed_name("x" * MAX_NAME_BYTES), id="too large"),
        pytest.param(signed_name(run_id="cd" * 32), id="another run"),
        pytest.param(signed_name(country="<b"), id="no country"),
    ],
)
def test_an_invalid_statement_is_refused(statement: wire.Sealed) -> None:
    with pytest.raises(ProtocolError):
        read_name(statement, RUN_ID)
    assert NameVerifier(RUN_ID).newest([statement]) == {}


def test_newest_name_statement_of_each_peer_wins() -> None:
    statements = [
        signed_name("", peer=0, at=9),
        signed_name("old", peer=0, at=5),
        signed_name("a", peer=1, at=1),
        signed_name("b", peer=1, at=2),
    ]

    newest = NameVerifier(RUN_ID).newest(statements)

    assert newest[id_of(0)].name == ""
    assert newest[id_of(1)].name == "b"


def test_full_name_registry_drops_the_peer_with_the_fewest_rounds(tmp_path: Path) -> None:
    (tmp_path / NAMES_FILE).write_bytes(b"damaged")  # the registry must start afresh
    registry = NameRegistry(tmp_path, max_names=3)
    for peer in range(9):
        registry.take(signed_name(peer=peer))

    # Peers 0 and 1 take part in every round, peers 2 to 7 in one round each, and peer 8 in none.
    regulars = [id_of(0), id_of(1)]
    registry.count(regulars)
    for visitor in range(2, 8):
        registry.count([*regulars, id_of(visitor)])
    asyncio.run(registry.save())

    assert [statement.author for statement in load_names(tmp_path)] == [*regulars, id_of(7)]
    assert NameRegistry(tmp_path).digest == registry.digest, "a registry that loads the file has the same names"
