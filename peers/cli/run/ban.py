"""`tapestry run ban`: members shut peers out of a run."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated

import typer

from peers.cli.output import JsonFlag
from peers.cli.run.enacting import enact, open_steering
from peers.cli.run.visit import InviteArgument, KeyOption, Outcome, Visit, check_member, visit_run
from swarm.charter.amendment import check_reason
from swarm.charter.epochs import Rules
from swarm.charter.proposal import MAX_DOCUMENTS
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.text.display_names import normalise_name, skeleton

_MIN_SHORT_ID_LENGTH = 4
"""The end of a peer id names the peer only if it has this many letters. Screens show the last eight."""
_MAX_SUGGESTIONS = 30


def ban(
    invite: InviteArgument,
    peers: Annotated[
        list[str], typer.Argument(metavar="PEER...", help="Names on the page, peer ids, or their last letters.")
    ],
    identity: KeyOption,
    reason: Annotated[str, typer.Option(help="Why, in a sentence that the banned peers show.")] = "no reason given",
    anyway: Annotated[bool, typer.Option("--anyway", help="Also ban a server: a member's auxiliary peer.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Shut peers out for good. If they held the quorum, the run is restarted with other voters.

    A ban does not undo their updates: `tapestry run rollback` does.
    """
    check_reason(reason)
    if len(peers) > MAX_DOCUMENTS:
        raise UsageError(f"at most {MAX_DOCUMENTS} peers at once: name the others in a second command")
    outcome = visit_run(invite, identity, check_member, partial(ban_peers, peers, reason, anyway=anyway))
    outcome.show(as_json=as_json)


async def ban_peers(typed: Sequence[str], reason: str, visit: Visit, *, anyway: bool = False) -> Outcome:
    """Revoke the peers with these names or ids.

    Raises:
        UsageError: A peer is unknown or ambiguous, or is a server and `anyway` is not set. Nobody is banned then.
    """
    steering = await open_steering(visit)
    member_by_peer = await steering.peers()
    rules = steering.rules
    names, has_all_names = await steering.names()
    resolved = [_resolve_peer(normalise_name(text), member_by_peer, names, has_all_names) for text in typed]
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

        revocation = _new_revocation(rules, peer, member, reason)
        if revocation:
            outcome.add(f"ban {peer}, {description}")
            documents.append(SignedRevocation(revocation=revocation))
        else:
            outcome.add(f"{peer}, {description}, is banned already")

    if documents:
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


def _resolve_peer(
    text: str, member_by_peer: Mapping[PeerId, str], names: Mapping[PeerId, str], has_all_names: bool
) -> PeerId:
    """Return the one peer that has this name, or whose id ends with this text.

    Peers choose their own names, so a name may imitate another name or the end of an id. So neither kind of match
    wins over the other, and look-alikes count as matches too. A whole id is too long for a name to imitate it.

    Raises:
        UsageError: No peer or several peers match. The error's notes list the candidates.
    """
    id_suffix = text.lstrip("….").rstrip(",")
    by_id: set[PeerId] = set()
    if len(id_suffix) >= _MIN_SHORT_ID_LENGTH:
        by_id = {peer for peer in {*member_by_peer, *names} if peer.endswith(id_suffix)}
    appearance = skeleton(text)  # the same for names that look alike
    by_name = {peer for peer, name in names.items() if name and skeleton(name) == appearance}
    matches = sorted(by_id | by_name)

    if len(matches) > 1:
        cause = f"{text!r} fits {len(matches)} peers"
    elif not matches:
        cause = (
            f"no peer online or in recent records is named {text!r}, or ends so "
            f"({_MIN_SHORT_ID_LENGTH} letters at least)"
        )
    elif matches[0] not in member_by_peer:
        raise UsageError(f"{matches[0]} is in no recent record: `tapestry passport revoke` bans it. Nobody was banned")
    elif by_id or (has_all_names and names[matches[0]] == text):
        # A name counts only if it is exact, and if no peer's name may be missing from the list.
        return matches[0]
    elif has_all_names:
        cause = f"no peer is named exactly {text!r}"
    else:
        cause = "a peer that keeps the names does not answer"

    candidates = matches or sorted(member_by_peer, key=lambda peer: (-_shared_letters(id_suffix, peer, names), peer))
    raise _unresolved_error(cause, candidates, member_by_peer, names)


def _shared_letters(text: str, peer: PeerId, names: Mapping[PeerId, str]) -> int:
    """Return how many of the text's letters occur in a peer's name, or in as long an end of its id."""
    letters = set(peer[-len(text) :]) | set(names.get(peer, ""))
    return len(letters & set(text))


def _unresolved_error(
    cause: str, candidates: Sequence[PeerId], member_by_peer: Mapping[PeerId, str], names: Mapping[PeerId, str]
) -> UsageError:
    """Return an error whose notes list the peers that the user may have meant."""
    rows = [
        f"{peer}  {member_by_peer.get(peer, 'away')}  {names.get(peer, '')}" for peer in candidates[:_MAX_SUGGESTIONS]
    ]
    error = UsageError(f"{cause}: give the id of one of the peers above. Nobody was banned")
    error.add_note("\n".join(rows))
    if len(candidates) > _MAX_SUGGESTIONS:
        error.add_note(f"and {len(candidates) - _MAX_SUGGESTIONS:,} less similar ones")
    return error


def _new_revocation(rules: Rules, peer: PeerId, member: str, reason: str) -> Revocation | None:
    """Return the revocation that bans a peer, or None if it is banned already or its member has left the run."""
    # A revocation withdraws the passports that an issuer has signed, either for one peer (its scope) or for all.
    all_peers = PeerId("")
    if member == OPEN_MEMBER:  # A volunteer signs its own passports, so everything that its key signs is revoked.
        issuer = peer
        scope = all_peers
    else:
        member_keys = {entry.name: entry.key for entry in rules.charter.members}
        if member not in member_keys:
            return None
        issuer = member_keys[member]
        scope = peer

    revoked_scopes = {entry.peer for entry in rules.revoked.entries if entry.key == issuer and not entry.passport}
    if scope in revoked_scopes or all_peers in revoked_scopes:
        return None
    return Revocation(run_id=rules.run_id, key=issuer, peer=scope, reason=reason)
