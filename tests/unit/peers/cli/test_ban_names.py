"""How `tapestry run ban` resolves a typed name or id to a peer."""

import pytest

from peers.cli.run.ban import _resolve_peer
from swarm.errors import UsageError
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES, peer_id

ONE, OTHER, AWAY = map(peer_id, range(3))
KNOWN = {ONE: "open", OTHER: "open"}


@pytest.mark.parametrize("name", [*HOSTILE_NAMES, "pc-1", "x", "...pc,"])
def test_unique_name_resolves_to_its_peer(name: str) -> None:
    assert _resolve_peer(name, KNOWN, {ONE: name, OTHER: "pc-2", AWAY: ""}, True) == ONE


@pytest.mark.parametrize("twin", ["attic", "ATTIC", "at\u200btic", "attic\u3164", "\u0430ttic", "\uff41ttic", "attíc"])
def test_lookalike_names_are_ambiguous(twin: str) -> None:
    for peer, typed in ((OTHER, "attic"), (OTHER, twin), (AWAY, "attic")):
        with pytest.raises(UsageError, match="fits 2 peers"):
            _resolve_peer(typed, KNOWN, {ONE: "attic", peer: twin}, True)


def test_name_equal_to_an_id_suffix_is_ambiguous_but_the_full_id_resolves() -> None:
    for name in (OTHER[-8:], f"…{OTHER[-8:]}", OTHER[-40:], AWAY[-8:]):
        with pytest.raises(UsageError, match="fits 2 peers"):
            _resolve_peer(name, KNOWN, {ONE: name, AWAY: ""}, True)
        assert _resolve_peer(OTHER, KNOWN, {ONE: name}, False) == OTHER


@pytest.mark.parametrize(
    ("typed", "cause"),
    [("Attic", "exactly"), ("cellar", "no recent"), ("", "no peer"), ("\x1b[2J", "no peer"), (ONE[-3:], "4 letters")],
)
def test_unresolvable_names_are_refused(typed: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause) as refused:
        _resolve_peer(typed, KNOWN, {ONE: "attic", OTHER: "", AWAY: "cellar"}, True)
    assert str(refused.value).isprintable()
