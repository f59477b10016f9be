"""Determines which voters keep their vote although a roster leaves them out.

Normally, the peers of one round's roster vote on the next. A faulty leader could abuse that by leaving out one member
after another, until the rest need its vote. So in a run with `quorum.faults`, a member that has no peer in the roster
keeps its voters, and the round's value lists them. Only an amendment or a revocation takes such a vote away.

A member that has *stopped* cleanly, by signing that its peers leave, gives up its vote as soon as the others have
enough votes to tolerate as many faults without it. Until then it is listed in the same way.

A member that has a peer in the roster votes through that peer, and its missing ones are dropped. Its dialable ones stay
only if all the other members that could lead the next round may be faulty.
"""

import msgspec

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.errors import PassportError, ProtocolError
from swarm.identity.peer_id import PeerId


class AbsentVoter(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A voter outside a record's roster, with what its last join said about it."""

    peer: PeerId
    member: str
    dialable: bool
    passport: bytes
    """Its encoded passport, or nothing if a charter or a restart named it and it has not joined since."""
    has_stopped: bool = False
    """Whether its last join said that it leaves, so that its vote may be dropped once it is no longer needed."""

    def signed_passport(self) -> SignedPassport | None:
        """Return the decoded passport, if there is one. Raises `ProtocolError` if it is malformed."""
        if not self.passport:
            return None
        try:
            return passports.decode(self.passport)
        except PassportError as error:
            raise ProtocolError(str(error)) from None


def is_still_admitted(rules: Rules, peer: PeerId, member: str, passport: SignedPassport | None) -> bool:
    """Return whether the rules admit a member's peer. Expiry does not count, as the member may renew a passport."""
    if passport is not None:
        return isinstance(rules.admit(passport, peer, passport.payload.not_before), Admitted)
    histories = [rules.revoked.history_of(entry) for entry in rules.active_members if entry.name == member]
    return any(not rules.revoked.has_banned(history, peer) for history in histories)
