"""`tapestry run ban`: members shut peers out of a run."""

from collections.abc import Sequence
from functools import partial
from typing import Annotated

import typer

from peers.cli.output import JsonFlag
from peers.cli.run.access import InviteArgument, KeyOption, find_access, split_invite
from peers.cli.run.enacting import enact, fetch_steering
from peers.cli.run.peer_names import Purpose, resolve_peer
from peers.cli.run.visit import Outcome, Visit, check_member, visit_run
from swarm.charter.admission import member_named
from swarm.charter.amendment import check_reason
from swarm.charter.epochs import MAX_OWN_REVOCATIONS, Rules
from swarm.charter.proposal import MAX_DOCUMENTS, new_revocation
from swarm.charter.revocation import NO_REASON, Revocation, SignedRevocation
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.text.display_names import normalise_name

BANNING = Purpose(
    min_id_letters=4, absent_remedy="`tapestry passport revoke` bans it", nothing_done="Nobody was banned"
)


def ban(
    invite: InviteArgument = None,
    peers: Annotated[
        list[str] | None,
        typer.Argument(metavar="PEER...", description="Names on the page, peer ids, or their last letters."),
    ] = None,
    identity: KeyOption = None,
    reason: Annotated[str, typer.Option(description="Why, in a sentence that the banned peers show.")] = NO_REASON,
    anyway: Annotated[
        bool, typer.Option("--anyway", description="Also ban a server: a member's auxiliary peer.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Shut peers out for good. If they held the quorum, the run is restarted with other voters.

    A ban does not undo their updates: `tapestry run rollback` does.
    """
    invite, peers = split_invite(invite, peers or ())
    if not peers:
        raise UsageError("missing argument PEER: name the peers to ban")
    check_reason(reason)
    if len(peers) > MAX_DOCUMENTS:
        raise UsageError(f"at most {MAX_DOCUMENTS} peers at once: name the others in a second command")
    invite, identity = find_access(invite, identity, check_member)
    outcome = visit_run(invite, identity, check_member, partial(ban_peers, peers, reason, anyway=anyway))
    outcome.show(as_json=as_json)


async def ban_peers(typed: Sequence[str], reason: str, visit: Visit, *, anyway: bool = False) -> Outcome:
    """Revoke the peers with these names or ids.

    Raises:
        UsageError: A peer is unknown or ambiguous, or is a server and `anyway` is not set. Nobody is banned then.
    """
    steering = await fetch_steering(visit)
    member_by_peer = await steering.peers()
    rules = steering.rules
    names, has_all_names = await steering.names()
    resolved = [
        resolve_peer(normalise_name(text), member_by_peer, names, BANNING, has_all_names=has_all_names)
        for text in typed
    ]
    targets = list(dict.fromkeys(resolved))

    if not anyway:
        for server in visit.servers:
            if server in targets:
                raise UsageError(
                    f"{server} is a server of the run: with it go its checkpoints and the invites to it, for good. "
                    "If you mean it, add --anyway. Nobody was banned"
                )

    outcome = Outcome({"run_id": rules.run_id, "banned": targets})
    documents: list[SignedRevocation] = []
    for peer in targets:
        member = member_by_peer[peer]
        description = "a volunteer" if member == OPEN_MEMBER else f"a peer of {member}"
        if names.get(peer):
            description += f" named {names[peer]!r}"

        revocations = _new_revocations(rules, visit.key.peer_id, peer, member, reason)
        if revocations:
            outcome.add(f"ban {peer}, {description}")
            documents += [SignedRevocation(revocation=revocation) for revocation in revocations]
        else:
            outcome.add(f"{peer}, {description}, is banned already")

    if documents:
        _check_quota(rules, visit.key.peer_id, documents)
        await enact(visit, steering, documents, outcome)
    else:
        outcome.add(in_force=True)

    if set(visit.entrance.seeds) <= set(targets):
        outcome.add("this invite leads to banned peers only: `tapestry invite` makes one to a peer with an open port")
    if rules.charter.admits_volunteers and any(member_by_peer[peer] == OPEN_MEMBER for peer in targets):
        outcome.add(
            "a banned person can return as a volunteer under a new key. If that happens, "
            "`tapestry run set --closed` keeps out all whom `tapestry admit` has not let in"
        )
    return outcome


def _check_quota(rules: Rules, signer: PeerId, documents: Sequence[SignedRevocation]) -> None:
    """Refuse bans beyond the signer's quota. None of them would apply, nor its withdrawals after a rollback."""
    own_bans = sum(document.revocation.key == signer for document in documents)
    if own_bans and not rules.may_revoke_alone(signer, own_bans):
        raise UsageError(
            f"a member can sign {MAX_OWN_REVOCATIONS} withdrawals and bans alone, and this would exceed that, so "
            "nobody was banned. Use `tapestry run rekey --new NEW_KEY --drop PEER` instead"
        )


def _new_revocations(rules: Rules, signer: PeerId, peer: PeerId, member: str, reason: str) -> list[Revocation]:
    """Return the revocations that are still needed to ban a peer which shows a passport of `member`."""
    charter = rules.charter
    members = [member]
    if charter.admits_volunteers and len(charter.members) == 1:
        # A volunteer that the founder has admitted has two passports, and could otherwise continue with the other.
        members = [OPEN_MEMBER, charter.members[0].name]
    revocations = [_new_revocation(rules, signer, peer, name, reason) for name in members]
    return [revocation for revocation in revocations if revocation is not None]


def _new_revocation(rules: Rules, signer: PeerId, peer: PeerId, name: str, reason: str) -> Revocation | None:
    """Return the revocation that bans a peer, or None if it is banned already or its member has left the run."""
    if name == OPEN_MEMBER:  # A volunteer signs its own passports, so everything that its key signs is revoked.
        return None if rules.revoked.has_key(peer) else new_revocation(rules, signer, peer, reason)

    member = member_named(rules.charter, name)
    if member is None or rules.revoked.has_member(member):
        return None
    # The member could lift its own ban with a key change, so for the others only a final one counts.
    history = rules.revoked.history_of(member)
    revoked = rules.revoked if signer == history.key else rules.revoked.final
    if revoked.has_banned(history, peer):
        return None
    return new_revocation(rules, signer, member.key, reason, peer=peer)
