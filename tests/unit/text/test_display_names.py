"""Peers' display names: any script is accepted, and no name can break a terminal, a table or a page."""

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

RUN = "ab" * 32
SCRIPTS = (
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


def stated(number: int, name: str = "pc", at: int = 1) -> wire.Sealed:
    return wire.seal(peer_identity(number), wire.Name(RUN, name, "DE", at))


@pytest.mark.parametrize("name", [*SCRIPTS, *HOSTILE_NAMES])
def test_a_name_in_any_script_fits_into_a_statement(name: str) -> None:
    typed = consent.parse_display_name(name)
    assert typed
    assert read_name(stated(0, typed, 2**40), RUN).name == typed == display_names.normalise_name(name)


def test_a_typed_name_is_composed_and_gets_single_spaces() -> None:
    assert consent.parse_display_name(" Cafe\u0301 \n\t\u2028pc ") == "Caf\u00e9 pc"


@pytest.mark.parametrize(
    "name",
    ["x" * 41, "\x1b[2J", "a\x00", "a\u202eb", "a\u2066", "a\u200f", "\udc80", "\u3164", "\u200b", "z" + "\u0316" * 7],
    ids=ascii,
)
def test_a_bad_name_is_refused_when_typed_and_not_shown_when_signed(name: str) -> None:
    with pytest.raises(UsageError, match=r"^--name (has|stacks)"):
        consent.parse_display_name(name)
    if name != "\udc80":  # msgpack has no such text
        assert read_name(stated(0, name), RUN).name == ""


def test_join_refuses_a_bad_name_before_it_makes_a_folder(tmp_path: Path) -> None:
    refused = run_in_process("join", "--name", "a\x1b[2J", "--state", tmp_path / "state")
    assert refused.returncode == 2
    assert "control character" in refused.stderr
    assert not (tmp_path / "state").exists()


def test_a_name_is_remembered_changed_and_withdrawn(tmp_path: Path) -> None:
    found = [display_names.read_stored_name(tmp_path)]
    for typed in ("attic", None, "cellar", "", None):
        consent.remember_name(tmp_path, typed)
        found.append(display_names.read_stored_name(tmp_path))
    assert found == [None, "attic", "attic", "cellar", "", ""]


def test_join_says_what_becomes_public(tmp_path: Path) -> None:
    me = peer_identity(0).peer_id
    consent.remember_name(tmp_path, "attic")
    assert 'name "attic"' in consent.describe_public_data(PeerOptions(state=tmp_path), me, "DE")
    assert consent.describe_public_data(PeerOptions(state=tmp_path, name=""), me, "DE").endswith(f"id {me[-8:]}.")


def test_a_statement_needs_its_author_its_run_and_a_country() -> None:
    forged = replace(stated(0), author=peer_identity(1).peer_id)
    others = (wire.Name("cd" * 32, "pc", "DE", 1), wire.Name(RUN, "pc", "<b", 1))
    bad = [forged, stated(0, "x" * MAX_NAME_BYTES), *(wire.seal(peer_identity(0), each) for each in others)]
    for sealed in bad:
        with pytest.raises(ProtocolError):
            read_name(sealed, RUN)
    assert NameVerifier(RUN).newest(bad) == {}


def test_newest_name_statement_of_each_peer_wins() -> None:
    found = NameVerifier(RUN).newest([stated(0, "", 9), stated(0, "old", 5), stated(1, "a", 1), stated(1, "b", 2)])
    assert [found[peer_identity(number).peer_id].name for number in (0, 1)] == ["", "b"]


def test_full_name_registry_drops_the_peer_with_the_fewest_rounds(tmp_path: Path) -> None:
    (tmp_path / NAMES_FILE).write_bytes(b"damaged")
    book = NameRegistry(tmp_path, max_names=3)
    ids = [peer_identity(number).peer_id for number in range(9)]
    for number in range(9):
        book.take(stated(number))
    book.count(ids[:2])
    for newcomer in ids[2:8]:
        book.count([*ids[:2], newcomer])
    asyncio.run(book.save())
    assert [sealed.author for sealed in load_names(tmp_path)] == [ids[0], ids[1], ids[7]]
    assert NameRegistry(tmp_path).digest == book.digest
