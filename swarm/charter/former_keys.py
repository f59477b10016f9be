"""Counts the signatures of replaced keys, in runs that have not adopted the ordered log.

Release 0.11 applies documents in an order that it guesses, so a key change states what its former keys have signed:
the amendments up to an epoch, and a list of revocations. A recovery also lists those keys. The records of such a run
must keep verifying by these rules. With the log, a document is judged only at its place, by the keys that are current.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from swarm.charter.key_change import LISTED_DIGITS, MAX_KEPT_REVOCATIONS, KeyChange, KeyHistory
from swarm.charter.manifest import Charter
from swarm.charter.revocation import Retractions, Revocation, revocation_digest
from swarm.identity.peer_id import PeerId


def keys_for_epoch(charter: Charter, history: KeyHistory, epoch: int) -> frozenset[PeerId]:
    """Return the keys with which a member can have signed the amendment of this epoch."""
    is_older = history.newest is not None and epoch <= history.newest.epoch
    return history.keys if is_older and not charter.governance.ordered_log else frozenset({history.key})


def keys_for_revocation(charter: Charter, history: KeyHistory, digest: str) -> frozenset[PeerId]:
    """Return the keys with which a member can have signed the revocation with this hex digest."""
    is_older = history.newest is not None and history.newest.keeps_revocation(digest)
    return history.keys if is_older and not charter.governance.ordered_log else frozenset({history.key})


def reserved_keys(charter: Charter, history: KeyHistory) -> frozenset[PeerId]:
    """Return the keys of one member that no other may take. Nobody has verified those that a recovery merely lists."""
    return history.proven_keys if charter.governance.ordered_log else history.keys


def with_earlier_signatures(
    change: KeyChange, history: KeyHistory, epoch: int, revocations: Sequence[str]
) -> KeyChange:
    """Return a new key change with the list of what its member's former keys have signed.

    Args:
        revocations: The digests of the revocations that stay valid. If there are too many, the first ones do.
    """
    return replace(
        change,
        former_keys=tuple(sorted(history.keys - {change.key})) if change.is_recovery else (),
        epoch=epoch,
        revocations=tuple(digest[:LISTED_DIGITS] for digest in revocations[:MAX_KEPT_REVOCATIONS]),
    )


def revocations_to_keep(charter: Charter, revoked: Retractions, history: KeyHistory) -> list[str]:
    """Return the digests that a member's key change lists, beginning with those that it can least do without."""
    members_keys = {key for member in charter.members for key in revoked.history_of(member).keys}

    def rank(revocation: Revocation) -> tuple[bool, bool, bool, str]:
        bans_volunteer = revocation.key not in members_keys
        is_withdrawal = revocation.data is not None
        return revocation.ends_with_key, bans_volunteer, is_withdrawal, revocation_digest(revocation)

    own_withdrawals = [entry for entry in revoked.withdrawals if entry.key in history.keys]
    return [revocation_digest(entry) for entry in sorted((*revoked.of_passports, *own_withdrawals), key=rank)]
