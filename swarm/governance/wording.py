"""Says what a proposal does and who has yet to sign, in the same words on every screen."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest

from swarm.charter import proposal
from swarm.charter.amendment import Change, SignedAmendment, changes
from swarm.charter.epochs import Rules
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import SignedRevocation, describe_scope
from swarm.governance.board import Board, OpenProposal
from swarm.governance.invitations import fingerprint, key_fingerprint
from swarm.identity.peer_id import PeerId
from swarm.net import wire

SHORT_ID = 16
"""Hex digits of a proposal's id on screens. A script signs by them, so they must be hard to match."""
_MAX_NAMED = 8
_STATUSES = {"invited": "not here yet", "declined": "declined", "here": "not signed yet"}


def format_names(names: Iterable[str]) -> str:
    """A list that fits on a line, however many members a run has."""
    listed = list(names)
    more = len(listed) - _MAX_NAMED
    return ", ".join(listed[:_MAX_NAMED]) + (f" and {more:,} more" if more > 0 else "")


def who_is_missing(statuses: Sequence[tuple[str, wire.SigningStatus]]) -> str:
    groups = {status: [name for name, its in statuses if its == status] for status in _STATUSES}
    if groups["invited"]:  # nobody can sign before all have come
        del groups["here"]
    return "; ".join(f"{_STATUSES[status]}: {format_names(names)}" for status, names in groups.items() if names)


def changes_of(signed: SignedAmendment, rules: Rules) -> list[Change]:
    return changes((rules.of_epoch(signed.amendment.epoch - 1) or rules).charter, signed.amendment.charter)


def effects(document: proposal.Document, rules: Rules) -> list[str]:
    """Describes a document by its content, and not by the reason that it gives."""
    match document:
        case SignedAmendment(amendment=amendment):
            later = f"only from round {amendment.from_round:,} on, and all further changes wait for it"
            lines = [line for change in changes_of(document, rules) for line in _lines_of(change)]
            return [later, *lines] if amendment.from_round > 1 else lines
        case SignedRevocation(revocation=revocation):
            whose = "".join(f" (member {each.name})" for each in rules.charter.members if each.key == revocation.key)
            return [f"{describe_scope(revocation)} withdrawn{whose}: {revocation.reason}"]
        case SignedRestart(restart=restart):
            peers = zip_longest(restart.peers, restart.members)
            voters = ", ".join(
                (*(f"{peer} of {member}" if member else peer for peer, member in peers), *restart.witnesses)
            )
            gives_up = f"a restart after round {restart.round}, which gives up later rounds"
            return [f"{gives_up}; term {restart.term:,}, voters: {voters}"]


def unsigned_by(document: proposal.Document, signers: Iterable[PeerId], rules: Rules) -> list[str]:
    """The names of those who may still sign."""
    gone = " (has left, and signs by file)"
    names = {each.key: each.name + gone * rules.revoked.has_key(each.key) for each in rules.charter.members}
    return sorted(
        names.get(key, f"…{key[-8:]}") for key in proposal.eligible_signers(document, rules).difference(signers)
    )


def describe_proposal(found: OpenProposal, rules: Rules) -> str:
    first = found.documents[0]
    valid = len(found.signers & proposal.eligible_signers(first, rules))
    what = format_names(line for document in found.documents for line in effects(document, rules))
    count = f"{valid} of {proposal.count_signatures(first, rules)[1]} signatures"
    missing = format_names(unsigned_by(first, found.signers, rules)) or "nobody"
    return f"proposal {found.id[:SHORT_ID]}: {what} ({count}; not signed yet: {missing})"


def describe_invitations(board: Board) -> list[str]:
    return [
        f"{invited.name} in {invited.country} is invited, and has "
        + ("declined" if key else f"not come yet; it must see the fingerprint {fingerprint(board.now()[0].digest)}")
        for invited, key, status in board.invitations()
        if status != "here"
    ]


def _lines_of(change: Change) -> list[str]:
    """Long lists are shown by their difference."""
    if change.key not in ("members", "regions"):
        return [change.text]
    old, new = set(change.old), set(change.new)
    added, gone = [each for each in change.new if each not in old], [each for each in change.old if each not in new]
    if change.key == "regions":
        lines = [f"new region {each.name} of {' '.join(each.jurisdictions)}" for each in added]
    else:
        lines = [f"new member {each.name} with key fingerprint {key_fingerprint(each.key)}" for each in added]
    return [*(f"{each.name} is removed from the {change.key}" for each in gone), *lines] or [change.text]
