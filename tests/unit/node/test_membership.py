"""Admission while rules change: an expired passport still works for a peer in the roster, but a revoked one never."""

import pytest

from swarm.chain.run import Run
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.passport import issue
from swarm.identity.peer_id import PeerId
from swarm.node.membership import Membership
from swarm.round.context import Context
from swarm.storage.documents import DocumentStore, Rulebook
from swarm.storage.memory_store import MemoryStore
from tests.governing import make_revocation
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
PEER = peer_identity(1).peer_id
PASSPORT = issue(MEMBER_KEYS[0], RUN.charter, PEER, "DE", CREATED_S + 500, CREATED_S)


class Standing(Context):
    """The only part of a round's context that admission reads: the peers in the roster."""

    def __init__(self, seated: set[PeerId]) -> None:
        self.seated = seated

    def has_participant(self, peer: PeerId) -> bool:
        return peer in self.seated


def verdict(now_s: float, ctx: Context | None, *documents: bytes) -> Admitted | Refused:
    document_store = DocumentStore(MemoryStore(), lambda event: None)
    document_store.take(RUN.rules, documents)
    return Membership(Rulebook(RUN, document_store), lambda: now_s, ctx).judge(PASSPORT, PEER)


@pytest.mark.parametrize("seated", [set[PeerId](), {PEER}])
def test_expired_passport_is_admitted_only_while_its_peer_is_in_the_roster(seated: set[PeerId]) -> None:
    assert isinstance(verdict(CREATED_S + 499, Standing(seated)), Admitted)
    found = verdict(CREATED_S + 500, Standing(seated))
    assert isinstance(found, Admitted) if seated else found == Refused(Reason.EXPIRED)
    assert verdict(CREATED_S + 500, None) == Refused(Reason.EXPIRED)


def test_revoked_passport_is_refused_even_in_the_roster() -> None:
    gone = make_revocation(RUN.id, MEMBER_KEYS[0].peer_id, [MEMBER_KEYS[0]], peer=PEER)
    for now_s in (CREATED_S + 1, CREATED_S + 500):
        assert verdict(now_s, Standing({PEER}), gone) == Refused(Reason.REVOKED)
