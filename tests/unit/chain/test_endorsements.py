"""Tests that only a quorum's endorsements of one value in one ballot allow a vote, or justify a later proposal."""

from collections.abc import Iterable
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from swarm.chain.endorsements import check_endorsed, read_justification
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from tests.governing import change_charter
from tests.simulation import peer_identity
from tests.unit.chain.samples import STRANGER, make_chain, small_charter

RUN = Run(change_charter(small_charter(4), quorum={"faults": 1}, reduce={"verified": True}))
POSITION = ChainPosition.genesis(RUN)
(SAMPLE,) = make_chain(RUN, rounds=1, fleet=4)
FIRST_BALLOT = SAMPLE.ballot
SECOND_BALLOT = POSITION.voter_set.ballot(RUN.id, 1, attempt=2)
ENDORSEMENT = wire.Endorsement(RUN.id, 1, FIRST_BALLOT, SAMPLE.digest)


def endorsements(numbers: Iterable[int], **changes: Any) -> tuple[wire.Sealed, ...]:
    return tuple(wire.seal(peer_identity(number), replace(ENDORSEMENT, **changes)) for number in numbers)


TWO = endorsements((0, 1))
QUORUM = endorsements((0, 1, 2))
(THIRD,) = endorsements((2,))
VOTE = wire.Vote(RUN.id, 1, FIRST_BALLOT, SAMPLE.digest)
INVALID = {
    "none": ((), "0 endorsements"),
    "too few": (TWO, "quorum"),
    "one of them twice": ((*TWO, TWO[0]), "quorum"),
    "a stranger's": ((*TWO, wire.seal(STRANGER, ENDORSEMENT)), "a stranger's"),
    "a false author": ((*TWO, replace(TWO[0], author=THIRD.author)), "not its author's"),
    "a vote": ((*TWO, wire.seal(peer_identity(2), VOTE)), "not its author's"),
    "padded": ((*TWO, replace(THIRD, payload=THIRD.payload + bytes(512))), "too long"),
    "another value": ((*TWO, *endorsements((2,), value_digest=bytes(32))), "something else"),
    "another round": (endorsements((0, 1, 2), round=2), "something else"),
    "another run": (endorsements((0, 1, 2), run_id="0" * 64), "something else"),
    "two ballots": ((*TWO, *endorsements((2,), ballot=SECOND_BALLOT)), "several ballots"),
    "another term": (endorsements((0, 1, 2), ballot=replace(FIRST_BALLOT, term=1)), "another term"),
}


def test_a_quorum_allows_a_vote_in_its_own_ballot_only() -> None:
    check_endorsed(QUORUM, RUN, POSITION, SAMPLE.encoded, FIRST_BALLOT)

    with pytest.raises(ProtocolError, match="no quorum has endorsed in its ballot"):
        check_endorsed(QUORUM, RUN, POSITION, SAMPLE.encoded, SECOND_BALLOT)


def test_a_quorum_justifies_a_proposal_in_a_later_ballot_only() -> None:
    assert read_justification(QUORUM, RUN, POSITION, SAMPLE.encoded, SECOND_BALLOT) == FIRST_BALLOT

    with pytest.raises(ProtocolError, match="from an earlier attempt"):
        read_justification(QUORUM, RUN, POSITION, SAMPLE.encoded, FIRST_BALLOT)


def test_only_a_value_of_the_current_attempt_needs_no_justification() -> None:
    assert read_justification((), RUN, POSITION, SAMPLE.encoded, FIRST_BALLOT) is None

    with pytest.raises(ProtocolError, match="a value of another attempt"):
        read_justification((), RUN, POSITION, SAMPLE.encoded, SECOND_BALLOT)


@pytest.mark.parametrize(("signed", "reason"), INVALID.values(), ids=INVALID)
def test_invalid_endorsements_neither_allow_a_vote_nor_justify(signed: tuple[wire.Sealed, ...], reason: str) -> None:
    with pytest.raises(ProtocolError, match=reason):
        check_endorsed(signed, RUN, POSITION, SAMPLE.encoded, FIRST_BALLOT)
    with pytest.raises(ProtocolError):
        read_justification(signed, RUN, POSITION, SAMPLE.encoded, SECOND_BALLOT)


def test_a_flood_of_endorsements_is_refused_before_any_signature_is_verified() -> None:
    with patch.object(wire, "unseal") as unseal, pytest.raises(ProtocolError, match="30000 endorsements"):
        check_endorsed(QUORUM * 10_000, RUN, POSITION, SAMPLE.encoded, FIRST_BALLOT)

    unseal.assert_not_called()
