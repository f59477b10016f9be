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

SHORTEST = 4
"""Letters of a short id. Screens show the last eight."""
_MAX_LISTED = 30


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
    visit_run(invite, identity, check_member, partial(ban_peers, peers, reason, anyway=anyway)).show(as_json=as_json)


async def ban_peers(typed: Sequence[str], reason: str, at: Visit, *, anyway: bool = False) -> Outcome:
    """Raises UsageError for a peer that is unknown or ambiguous, and for a server. Nobody is banned then."""
    steering = await open_steering(at)
    known, rules = await steering.peers(), steering.rules
    names, has_all = await steering.names()
    named = list(dict.fromkeys(_resolve_peer(normalise_name(text), known, names, has_all) for text in typed))
    if not anyway and (server := next((peer for peer in at.servers if peer in named), None)):
        raise UsageError(
            f"{server} is a server of the run: with it go its checkpoints and the invites to it, for good. "
            "If you mean it, add --anyway. Nobody was banned"
        )
    outcome = Outcome({"run_id": rules.run_id, "banned": named})
    documents: list[SignedRevocation] = []
    for peer in named:
        revocation = _revocation(rules, peer, known[peer], reason)
        whose = "a volunteer" if known[peer] == OPEN_MEMBER else f"a peer of {known[peer]}"
        whose += f" named {names[peer]!r}" if names.get(peer) else ""
        outcome.add(f"ban {peer}, {whose}" if revocation else f"{peer}, {whose}, is banned already")
        documents += [SignedRevocation(revocation=revocation)] if revocation else []
    if documents:
        await enact(at, steering, documents, outcome)
    else:
        outcome.add(in_force=True)
    if {*at.entrance.seeds} <= {*named}:
        outcome.add("this invite leads to banned peers only: `tapestry invite` makes one to a peer with an open port")
    if rules.charter.admits_volunteers and any(known[peer] == OPEN_MEMBER for peer in named):
        outcome.add(
            "a banned person can return as a volunteer under a new key. If that happens, "
            "`tapestry run set --closed` keeps out all whom `tapestry admit` has not let in"
        )
    return outcome


def _resolve_peer(text: str, known: Mapping[PeerId, str], names: Mapping[PeerId, str], has_all: bool) -> PeerId:
    """A name may imitate another name or the end of an id, so neither kind wins. A whole id is too long for a name."""
    short, look = text.lstrip("….").rstrip(","), skeleton(text)
    by_id = {peer for peer in {*known, *names} if len(short) >= SHORTEST and peer.endswith(short)}
    found = sorted(by_id | {peer for peer, name in names.items() if name and skeleton(name) == look})
    if len(found) > 1:
        cause = f"{text!r} fits {len(found)} peers"
    elif found and found[0] not in known:
        raise UsageError(f"{found[0]} is in no recent record: `tapestry passport revoke` bans it. Nobody was banned")
    elif not found:
        cause = f"no peer online or in recent records is named {text!r}, or ends so ({SHORTEST} letters at least)"
    elif by_id or (has_all and names[found[0]] == text):
        return found[0]
    else:
        cause = f"no peer is named exactly {text!r}" if has_all else "a peer that keeps the names does not answer"
    error = UsageError(f"{cause}: give the id of one of the peers above. Nobody was banned")
    near = found or sorted(
        known, key=lambda peer: (-len({*short} & {*peer[-len(short) :], *names.get(peer, "")}), peer)
    )
    error.add_note(
        "\n".join(f"{peer}  {known.get(peer, 'away')}  {names.get(peer, '')}" for peer in near[:_MAX_LISTED])
    )
    if len(near) > _MAX_LISTED:
        error.add_note(f"and {len(near) - _MAX_LISTED:,} less similar ones")
    raise error


def _revocation(rules: Rules, peer: PeerId, member: str, reason: str) -> Revocation | None:
    """None if the peer is banned already, or its member has left the run."""
    if member == OPEN_MEMBER:  # it signs its own passports
        key, scope = peer, PeerId("")
    else:
        key, scope = next((each.key for each in rules.charter.members if each.name == member), None), peer
    banned = {entry.peer for entry in rules.revoked.entries if entry.key == key and not entry.passport}
    if key is None or banned & {scope, PeerId("")}:
        return None
    return Revocation(run_id=rules.run_id, key=key, peer=scope, reason=reason)
