"""An expired passport still admits a peer that is in the current round's roster, but a revoked one never does."""

from collections.abc import Sequence

import pytest

from swarm.chain.run import Run
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.passport import issue
from swarm.identity.peer_id import PeerId
from swarm.node.membership import Membership
from swarm.round.context import Context
from swarm.storage.documents import DocumentStore
from swarm.storage.rulebook import Rulebook
from tests.governing import make_revocation
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
MEMBER = MEMBER_KEYS[0]
PEER = peer_identity(1).peer_id
EXPIRES_S = CREATED_S + 500
PASSPORT = issue(MEMBER, RUN.charter, PEER, "DE", expires_s=EXPIRES_S, now_s=CREATED_S)


class RosterOnly(Context):
    """The only part of a round's context that admission reads: the peers in the roster."""

    def __init__(self, participants: set[PeerId]) -> None:
        self._participants = participants

    def has_participant(self, peer: PeerId) -> bool:
        return peer in self._participants


IN_THE_ROSTER = RosterOnly({PEER})
NOT_IN_THE_ROSTER = RosterOnly(set())


def judge_passport(context: Context | None, *, now_s: float, documents: Sequence[bytes] = ()) -> Admitted | Refused:
    document_store = DocumentStore(RUN.rules)
    document_store.take(documents)
    return Membership(Rulebook(RUN, document_store), lambda: now_s, context).judge(PASSPORT, PEER)


def test_passport_is_admitted_until_it_expires() -> None:
    assert isinstance(judge_passport(IN_THE_ROSTER, now_s=EXPIRES_S - 1), Admitted)
    assert isinstance(judge_passport(NOT_IN_THE_ROSTER, now_s=EXPIRES_S - 1), Admitted)


def test_expired_passport_is_admitted_only_while_its_peer_is_in_the_roster() -> None:
    assert isinstance(judge_passport(IN_THE_ROSTER, now_s=EXPIRES_S), Admitted)
    assert judge_passport(NOT_IN_THE_ROSTER, now_s=EXPIRES_S) == Refused(Reason.EXPIRED)
    assert judge_passport(context=None, now_s=EXPIRES_S) == Refused(Reason.EXPIRED)


@pytest.mark.parametrize("now_s", [CREATED_S + 1, EXPIRES_S], ids=["otherwise valid", "also expired"])
def test_revoked_passport_is_refused_even_in_the_roster(now_s: float) -> None:
    revocation = make_revocation(RUN.id, MEMBER.peer_id, [MEMBER], peer=PEER)

    assert judge_passport(IN_THE_ROSTER, now_s=now_s, documents=[revocation]) == Refused(Reason.REVOKED)
