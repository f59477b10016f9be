"""Describes what a proposal does and who has yet to sign it, in the same words on every screen.

A *proposal* is a change that needs several signatures. Its *documents* are amendments, each of which makes the next
*epoch* (version) of the charter, revocations of keys, or a restart with new voters.
"""

from collections.abc import Iterable, Sequence
from itertools import zip_longest

from swarm.charter import proposal
from swarm.charter.amendment import Change, SignedAmendment, changes
from swarm.charter.countries import format_countries, name_of
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Member
from swarm.charter.restart import Restart, SignedRestart
from swarm.charter.revocation import SignedRevocation
from swarm.charter.wording import describe_change, describe_revocation
from swarm.governance.board import Board, OpenProposal
from swarm.governance.expulsion import describe_expulsion
from swarm.governance.finish_wording import describe_finish_after
from swarm.governance.invitations import fingerprint, key_fingerprint
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.text.durations import format_duration
from swarm.text.names import format_names, shorten_peer_ids

_DELETION = (
    "all peers then delete their checkpoints of those rounds, and a final model once the new one is written. They only "
    "list exports and builds"
)
SHORT_ID = 16
"""The hex digits of a proposal's id that screens show. A script signs by them, so they must be hard to forge."""
_STATUS_LABELS = {"invited": "not here yet", "declined": "declined", "here": "not signed yet"}


def who_is_missing(statuses: Sequence[tuple[str, wire.SigningStatus]]) -> str:
    """Return the members that have not signed, grouped by their status."""
    names_by_status: dict[str, list[str]] = {status: [] for status in _STATUS_LABELS}
    for name, status in statuses:
        if status in names_by_status:
            names_by_status[status].append(name)
    if names_by_status["invited"]:  # nobody can sign before all have replied
        del names_by_status["here"]
    groups = [f"{_STATUS_LABELS[status]}: {format_names(names)}" for status, names in names_by_status.items() if names]
    return "; ".join(groups)


def changes_of(signed: SignedAmendment, rules: Rules) -> list[Change]:
    """Return how an amendment changes the charter of the epoch before it, or if that is unknown, the newest one."""
    previous = rules.of_epoch(signed.amendment.epoch - 1) or rules
    return changes(previous.charter, signed.amendment.charter)


def effects(document: proposal.Document, rules: Rules) -> list[str]:
    """Describe what a document does, judging by its content and not by the reason that its author gives."""
    match document:
        case SignedAmendment(amendment=amendment):
            lines: list[str] = []
            if amendment.from_round > 1:
                lines.append(f"only from round {amendment.from_round:,} on, and all further changes wait for it")
            for change in changes_of(document, rules):
                lines += _describe_change(change)
            return lines
        case SignedRevocation(revocation=revocation):
            expelled = proposal.expelled_by(document, rules)
            if expelled is not None:
                return [describe_expulsion(expelled, revocation.reason)]
            return [describe_revocation(revocation, rules)]
        case SignedRestart(restart=restart):
            return _describe_restart(restart, rules)


def _describe_restart(restart: Restart, rules: Rules) -> list[str]:
    purposes: list[str] = []
    retraining = restart.retraining
    if retraining is not None:
        purposes = _describe_withdrawals(retraining.withdrawals, restart.round, rules)
        effect = describe_cost(restart.round, restart.undoes, retraining.tokens, retraining.seconds)
    elif restart.undoes:
        lost = "1 later round" if restart.undoes == 1 else f"{restart.undoes:,} later rounds"
        effect = f"the model goes back to round {restart.round:,}, and the training of at least {lost} is given up"
    else:
        effect = f"a restart after round {restart.round:,} appoints new voters, and gives up any later rounds"

    peers_with_members = zip_longest(restart.peers, restart.members)
    peers = [f"{peer} of {member}" if member else peer for peer, member in peers_with_members]
    voters = ", ".join((*peers, *restart.witnesses))
    if restart.undoes:
        # A rollback names only a peer that has the old model. The first new record then names the next voters.
        voting = f"round {restart.round + 1:,} is decided by {voters}, and later rounds by all peers as usual"
    else:
        voting = f"after it, these peers vote: {voters}"
    deletion = [] if retraining is None else [_DELETION]
    finish = describe_finish_after(restart, rules)
    return [*purposes, effect, *finish, *deletion, f"{voting} (restart number {restart.term:,})"]


def _describe_withdrawals(ids: Sequence[str], clean_round: int, rules: Rules) -> list[str]:
    """Describe the withdrawals that a rollback refers to, from their owners' signed statements."""
    lines: list[str] = []
    unknown_ids = set(ids)
    for revocation in rules.revoked.withdrawals:
        withdrawal = revocation.data
        if withdrawal is not None and withdrawal.id in ids and withdrawal.first_round > clean_round:
            lines.append(describe_revocation(revocation, rules))
            unknown_ids.discard(withdrawal.id)
    if unknown_ids:
        lines.append("it claims to undo withdrawn data, but no member's statement here confirms that")
    return lines


def describe_cost(clean_round: int, rounds: int, tokens: int, seconds: int) -> str:
    """Describe what it costs to retrain a model from an earlier round. `seconds` is 0 if the time is unknown."""
    noun = "round" if rounds == 1 else "rounds"
    duration = f", about {format_duration(seconds)} of training" if seconds else ""
    return (
        f"to retrain without the data, the model goes back to round {clean_round:,}: that gives up {rounds:,} {noun} "
        f"with {tokens:,} tokens{duration}, and all rounds until it is signed"
    )


def unsigned_by(document: proposal.Document, signers: Iterable[PeerId], rules: Rules) -> list[str]:
    """Return the names of those who may still sign a document."""
    names: dict[PeerId, str] = {}
    for member in rules.charter.members:
        has_left = rules.revoked.has_member(member)
        names[rules.key_of(member)] = f"{member.name} (has left, and signs by file)" if has_left else member.name
    missing = proposal.eligible_signers(document, rules).difference(signers)
    return sorted(names.get(key, f"…{key[-8:]}") for key in missing)


def describe_proposal(pending: OpenProposal, rules: Rules) -> str:
    """Return one line with a proposal's id, its effects, and the state of its signatures."""
    lines = [line for document in pending.documents for line in effects(document, rules)]
    summary = shorten_peer_ids(format_names(lines, "; "))  # `tapestry run sign` shows the whole ids
    return f"proposal {pending.id[:SHORT_ID]}: {summary} ({describe_signatures(pending, rules)})"


def describe_signatures(pending: OpenProposal, rules: Rules) -> str:
    """Say how many signatures a proposal has and needs, and who has not signed it."""
    first = pending.documents[0]
    valid = len(pending.signers & proposal.eligible_signers(first, rules))
    needed = proposal.count_signatures(first, rules)[1]
    missing = format_names(unsigned_by(first, pending.signers, rules)) or "nobody"
    return f"{valid} of {needed} signatures; not signed yet: {missing}"


def describe_invitations(board: Board) -> list[str]:
    """Return a line for each invitation that is unanswered or declined. An accepted one appears as a proposal."""
    lines: list[str] = []
    for invitation in board.invitations():
        if invitation.status == "here":
            continue
        if invitation.status == "declined":
            state = "declined"
        else:
            state = f"not come yet; it must see the fingerprint {fingerprint(board.rules.digest)}"
        invited = invitation.invited
        lines.append(f"{invited.name} in {name_of(invited.country)} is invited, and has {state}")
    return lines


def _describe_change(change: Change) -> list[str]:
    """Return the lines for one change. The lists of members and regions are long, so only their difference is shown."""
    if change.key not in ("members", "regions"):
        return describe_change(change)

    if change.key == "members":
        return _describe_members(change.old, change.new) or ["the members change their order"]

    old = set(change.old)
    new = set(change.new)
    lines = [f"{region.name} is removed from the regions" for region in change.old if region not in new]
    added = [region for region in change.new if region not in old]
    lines += [f"new region {region.name} of {format_countries(region.jurisdictions)}" for region in added]
    return lines or ["the regions change their order"]


def _describe_members(old: Sequence[Member], new: Sequence[Member]) -> list[str]:
    """Return a line for each member that an amendment removes, adds, or gives a recovery key."""
    before = {(member.name, member.key): member for member in old}
    after = {(member.name, member.key): member for member in new}
    lines = [f"{name} is removed from the members" for name, key in before if (name, key) not in after]
    for name_and_key, member in after.items():
        if name_and_key not in before:
            lines.append(f"new member {member.name} with key fingerprint {key_fingerprint(member.key)}")
        elif member.recovery_key != before[name_and_key].recovery_key:
            lines.append(
                f"{member.name} gets a recovery key, which can replace its key. Check with {member.name} that its "
                f"fingerprint is {key_fingerprint(member.recovery_key)}"
            )
    return lines


def describe_missed_finish(last_round: int, members: Sequence[str], next_step: str) -> str:
    """Say how to get the final model from these members, whose peers have exited. `next_step` is the user's part."""
    return (
        f"the run has finished with round {last_round}, and no peer with the final model is online. These members have "
        f"it: {format_names(members)}. Ask one to start its peer with `tapestry join INVITE --no-trainer --stay`, as "
        f"its `tapestry status` shows, and then {next_step}"
    )
