"""Judges a passport against the charter (`admit`): may this peer take part?

Pure. The answer names the first rule that is broken:

1. the passport is for this run and for the peer that the transport authenticated;
2. its member is one of the charter's and signed it, with a key that is not the peer's own;
   or the run admits volunteers (open, mixed), the member is "open" and the peer signed for itself;
3. it is not revoked, neither alone, nor with all passports of its peer or of its signer;
4. it is valid now, and the charter places its jurisdiction in the region it names.
"""

from dataclasses import dataclass
from enum import StrEnum

from swarm.charter.manifest import Charter
from swarm.charter.passport import Passport, SignedPassport, has_valid_signature
from swarm.charter.revocation import NOTHING_REVOKED, Revoked
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId


class Reason(StrEnum):
    """Why a passport was refused. Stable: these codes go into ledgers and metrics."""

    WRONG_RUN = "wrong_run"
    """The passport is for another run."""
    WRONG_PEER = "wrong_peer"
    """The passport is for another peer."""
    UNKNOWN_MEMBER = "unknown_member"
    """The charter does not list the passport's member."""
    BAD_SIGNATURE = "bad_signature"
    """The member's key has not signed the passport."""
    EXPIRED = "expired"
    """The passport has expired."""
    NOT_YET_VALID = "not_yet_valid"
    """The passport starts in the future, so a clock may be wrong."""
    WRONG_REGION = "wrong_region"
    """The passport's jurisdiction is not in its region."""
    SELF_SIGNED = "self_signed"
    """The peer signed its own passport, which only volunteers may do, and only in runs that admit them."""
    REVOKED = "revoked"
    """The passport or a key behind it has been revoked."""


@dataclass(frozen=True, slots=True)
class Admitted:
    passport: Passport


@dataclass(frozen=True, slots=True)
class Refused:
    reason: Reason


def admit(
    signed: SignedPassport,
    remote: PeerId,
    charter: Charter,
    run_id: str,
    now_s: float,
    revoked: Revoked = NOTHING_REVOKED,
) -> Admitted | Refused:
    """Judges the passport that `remote` showed; `now_s` is in Unix seconds.

    The charter is verified already. `run_id` is the id of the run, which an amended charter keeps.
    """
    passport = signed.payload
    if passport.run_id != run_id:
        return Refused(Reason.WRONG_RUN)
    if passport.peer_id != remote:
        return Refused(Reason.WRONG_PEER)
    if charter.admits_volunteers and passport.member == OPEN_MEMBER:
        expected = passport.peer_id
    elif signed.signer == passport.peer_id:
        return Refused(Reason.SELF_SIGNED)
    else:
        expected = next((member.key for member in charter.members if member.name == passport.member), None)
    if expected is None:
        return Refused(Reason.UNKNOWN_MEMBER)
    if signed.signer != expected or not has_valid_signature(signed):
        return Refused(Reason.BAD_SIGNATURE)
    if revoked.withdraws(signed):
        return Refused(Reason.REVOKED)
    if now_s < passport.not_before:
        return Refused(Reason.NOT_YET_VALID)
    if now_s >= passport.expires:
        return Refused(Reason.EXPIRED)
    if charter.region_of(passport.jurisdiction) != passport.region:
        return Refused(Reason.WRONG_REGION)
    return Admitted(passport)
