"""`tapestry run ban` finds the one peer that a founder means by a name, or by the end of a peer id.

Volunteers choose their names themselves, so one may imitate another's name or id to get that peer banned in its place.
"""

import pytest

from peers.cli.run.ban import BANNING
from peers.cli.run.peer_names import resolve_peer
from swarm.errors import UsageError
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES, peer_id

FIRST = peer_id(0)
SECOND = peer_id(1)
ABSENT = peer_id(2)
"""A peer that may have a name, but has not taken part in a recent round."""


def resolve(text: str, names: dict[str, str], *, has_all_names: bool = True) -> str:
    """Resolve typed text in a run whose recent peers are the volunteers `FIRST` and `SECOND`."""
    member_by_peer = {FIRST: "open", SECOND: "open"}
    return resolve_peer(text, member_by_peer, names, BANNING, has_all_names=has_all_names)


@pytest.mark.parametrize("name", [*HOSTILE_NAMES, "pc-1", "x", "...pc,"])
def test_unique_name_resolves_to_its_peer(name: str) -> None:
    assert resolve(name, names={FIRST: name, SECOND: "pc-2", ABSENT: ""}) == FIRST


@pytest.mark.parametrize(
    "lookalike",
    [
        "attic",
        "ATTIC",
        "at\N{ZERO WIDTH SPACE}tic",
        "attic\N{HANGUL FILLER}",
        "\N{CYRILLIC SMALL LETTER A}ttic",
        "\N{FULLWIDTH LATIN SMALL LETTER A}ttic",
        "attíc",
    ],
)
def test_lookalike_names_are_ambiguous(lookalike: str) -> None:
    with pytest.raises(UsageError, match="fits 2 peers"):
        resolve("attic", names={FIRST: "attic", SECOND: lookalike})
    with pytest.raises(UsageError, match="fits 2 peers"):
        resolve(lookalike, names={FIRST: "attic", SECOND: lookalike})
    with pytest.raises(UsageError, match="fits 2 peers"):
        resolve("attic", names={FIRST: "attic", ABSENT: lookalike})


@pytest.mark.parametrize("name", [SECOND[-8:], f"…{SECOND[-8:]}", SECOND[-40:], ABSENT[-8:]])
def test_name_equal_to_an_id_suffix_is_ambiguous_but_the_full_id_resolves(name: str) -> None:
    with pytest.raises(UsageError, match="fits 2 peers"):
        resolve(name, names={FIRST: name, ABSENT: ""})

    assert resolve(SECOND, names={FIRST: name}, has_all_names=False) == SECOND


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        pytest.param("Attic", "exactly", id="other letter case"),
        pytest.param("cellar", "no recent", id="absent peer"),
        pytest.param("", "no peer", id="empty"),
        pytest.param("\x1b[2J", "no peer", id="terminal escape"),
        pytest.param(FIRST[-3:], "4 letters", id="too little of an id"),
    ],
)
def test_unresolvable_names_are_refused(text: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause) as refusal:
        resolve(text, names={FIRST: "attic", SECOND: "", ABSENT: "cellar"})

    assert str(refusal.value).isprintable()
