"""Decides whether a passport admits a peer to a run. Every peer applies this to every stream that it accepts.

A refusal names the first of these rules that is broken:

1. The passport is for this run, and for the peer that the transport has authenticated.
2. One of the charter's members has signed it, with a key other than the peer's own. Alternatively, the run admits
   volunteers, the member is "open", and the peer has signed the passport itself.
3. It has not been revoked, whether individually or with all passports of its peer or its member. If the member has
   replaced the key that signed it, the key change lists its peer.
4. It is valid now, and the charter places its jurisdiction in the region that it names.
"""

from dataclasses import dataclass
from enum import StrEnum

from swarm.charter.key_change import KeyHistory
from swarm.charter.manifest import Charter, Member
from swarm.charter.passport import Passport, SignedPassport, has_valid_signature
from swarm.charter.revocation import NO_RETRACTIONS, Retractions
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId


class Reason(StrEnum):
    """Why a passport was refused. These codes are stable, because they appear in ledgers and metrics."""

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
    """The passport or a key behind it has been revoked or replaced."""


@dataclass(frozen=True, slots=True)
class Admitted:
    """The outcome for a valid passport, whose contents can now be trusted."""

    passport: Passport


@dataclass(frozen=True, slots=True)
class Refused:
    """The outcome for an invalid passport."""

    reason: Reason


def admit(
    signed: SignedPassport,
    remote: PeerId,
    charter: Charter,
    run_id: str,
    now_s: float,
    revoked: Retractions = NO_RETRACTIONS,
) -> Admitted | Refused:
    """Check the passport that the peer `remote` has shown.

    Args:
        charter: The charter in force, which must already have been verified.
        run_id: The run's id. It cannot be derived from an amended charter, because the run keeps its first id.
        now_s: The current Unix time.
    """
    passport = signed.payload
    if passport.run_id != run_id:
        return Refused(Reason.WRONG_RUN)
    if passport.peer_id != remote:
        return Refused(Reason.WRONG_PEER)

    if charter.admits_volunteers and passport.member == OPEN_MEMBER:
        reason = _judge_volunteers_signer(signed, revoked)
    elif signed.signer == passport.peer_id:
        reason = Reason.SELF_SIGNED
    else:
        member = member_named(charter, passport.member)
        if member is None:
            return Refused(Reason.UNKNOWN_MEMBER)
        reason = _judge_members_signer(signed, revoked.history_of(member), revoked)
    if reason is not None:
        return Refused(reason)

    if now_s < passport.not_before:
        return Refused(Reason.NOT_YET_VALID)
    if now_s >= passport.expires:
        return Refused(Reason.EXPIRED)
    if charter.region_of(passport.jurisdiction) != passport.region:
        return Refused(Reason.WRONG_REGION)
    return Admitted(passport)


def _judge_volunteers_signer(signed: SignedPassport, revoked: Retractions) -> Reason | None:
    """Return why the signature on a volunteer's passport does not count, or None if it does."""
    passport = signed.payload
    if signed.signer != passport.peer_id or passport.role == "recovery" or not has_valid_signature(signed):
        return Reason.BAD_SIGNATURE
    return Reason.REVOKED if revoked.withdraws(signed) else None


def _judge_members_signer(signed: SignedPassport, history: KeyHistory, revoked: Retractions) -> Reason | None:
    """Return why the signature on a passport of this member does not count, or None if it does."""
    passport = signed.payload
    is_recovery = passport.role == "recovery"
    possible_signers = {history.recovery_key} if is_recovery else history.keys
    if signed.signer not in possible_signers or not has_valid_signature(signed):
        return Reason.BAD_SIGNATURE
    if revoked.has_expelled(history):
        return Reason.REVOKED
    if is_recovery:
        return None  # Nothing that the member's key has revoked may keep its recovery key out.

    is_valid = history.admits(signed.signer, passport.peer_id) and not revoked.withdraws(signed, history)
    return None if is_valid else Reason.REVOKED


def may_vote(charter: Charter, member: str) -> bool:
    """Return whether the peers of a member may vote and lead. In a public run, volunteers may not."""
    return member != OPEN_MEMBER or not charter.is_public


def member_named(charter: Charter, name: str) -> Member | None:
    """Return the charter's member with exactly this name, if there is one."""
    for member in charter.members:
        if member.name == name:
            return member
    return None
