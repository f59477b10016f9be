"""Decides which of a member's peers stay in the run when `tapestry run rekey` replaces the key that admitted them.

A passport does not show whether the member or a thief has signed it. So by default a peer stays only if something else
vouches for it: the member began with it, an earlier key change has kept it, or its state folder is beside the key.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from peers.cli.output import print_message
from swarm.charter import countries
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.key_change import MAX_KEPT_PEERS, KeyHistory
from swarm.charter.passport import SignedPassport
from swarm.charter.revocation import Retractions
from swarm.errors import PassportError, UsageError
from swarm.identity.peer_id import PeerId, parse_peer_id

if TYPE_CHECKING:
    from swarm.observer.steering import Steering

_MIN_ID_LETTERS = 4


@dataclass(frozen=True, kw_only=True)
class PeerChoice:
    """What a member has said about its peers. `keep` and `drop` have peer ids, or their ends."""

    keep: tuple[str, ...] = ()
    drop: tuple[str, ...] = ()
    keeps_all: bool = False
    own: PeerId | None = None
    """The peer whose state folder is beside the key."""


def peer_beside(key_file: Path) -> PeerId | None:
    """Return the peer of the state folder beside which `tapestry join` has written this key, if it is still there."""
    from peers.running.invites import state_folder_beside
    from swarm.node.lifecycle.preflight_process import PASSPORT_NAME

    state = state_folder_beside(key_file)
    if state is None:
        return None
    try:
        return passports.read(state / PASSPORT_NAME).payload.peer_id
    except UsageError, PassportError:
        return None


def choose_peers(steering: "Steering", history: KeyHistory, signer: PeerId, choice: PeerChoice) -> dict[PeerId, bool]:
    """Return for each known peer of a member whether it stays.

    Args:
        signer: The key that signs the change.

    Raises:
        UsageError: The choice names an unknown peer or contradicts itself, or too many peers would stay.
    """
    rules = steering.rules
    shown = steering.passports_of(history.member.name)
    admitted = {
        peer
        for peer, signed in shown.items()
        if isinstance(rules.admit(signed, peer, signed.payload.not_before), Admitted)
    }

    # A thief may have signed the changes since the last one by the recovery key.
    trusted = history.newest_recovery if signer == history.recovery_key else history.newest
    vouched = steering.first_peers_of(history.member) if trusted is None else set(trusted.peers)
    listed = set(() if history.newest is None else history.newest.peers)
    known = {*shown, *vouched, *listed}

    kept = set(vouched)
    if choice.own is not None and choice.own in admitted:
        kept.add(choice.own)
    if choice.keeps_all:
        kept |= admitted | listed
    kept = {peer for peer in kept if not _may_be_banned(rules.revoked, history, peer, shown.get(peer))}

    named_kept = {_resolve(text, known, "--keep") for text in choice.keep}
    named_dropped = {_resolve(text, known, "--drop") for text in choice.drop}
    if named_kept & named_dropped:
        raise UsageError(f"--keep and --drop both name {min(named_kept & named_dropped)}: leave one out")
    for peer in sorted(named_kept):
        if _is_banned_for_good(rules.revoked, history, peer, shown.get(peer)):
            raise UsageError(f"{peer} is banned for good, so it cannot stay. Nothing was changed")
    kept = (kept | named_kept) - named_dropped
    if len(kept) > MAX_KEPT_PEERS:
        raise UsageError(
            f"{len(kept)} peers would stay, and {MAX_KEPT_PEERS} are the most: name the important ones with --keep, "
            "and admit the others again with the new key"
        )
    return {peer: peer in kept for peer in sorted(known | kept)}


def _is_banned_for_good(
    revoked: Retractions, history: KeyHistory, peer: PeerId, passport: SignedPassport | None
) -> bool:
    """Return whether a peer or its passport is revoked in a way that no key change undoes."""
    if passport is None:
        return revoked.final.has_banned(history, peer)
    return revoked.final.withdraws(passport, history)


def _may_be_banned(revoked: Retractions, history: KeyHistory, peer: PeerId, passport: SignedPassport | None) -> bool:
    """Return whether a peer or its passport is revoked under any of a member's keys.

    A revocation names a single passport only by its digest, so it may mean any peer whose passport is unknown.
    """
    if any(revoked.has_peer(key, peer) for key in history.keys):
        return True
    digests = {entry.passport for entry in revoked.of_passports if entry.passport and entry.key in history.keys}
    if passport is None:
        return bool(digests)
    return passports.digest(passport) in digests


def is_named_by(peer: PeerId, text: str) -> bool:
    """Return whether the value of an option is a peer's id, or enough of its end, which screens show after dots."""
    suffix = text.lstrip("….")
    return len(suffix) >= _MIN_ID_LETTERS and peer.endswith(suffix)


def _resolve(text: str, known: Collection[PeerId], option: str) -> PeerId:
    """Return the peer with this id, or the only known one whose id ends with it."""
    matches = [peer for peer in known if is_named_by(peer, text)]
    if len(matches) == 1:
        return matches[0]
    try:
        return parse_peer_id(text)  # A peer that has long been switched off is in no recent record.
    except ValueError:
        error = UsageError(
            f"{option} takes a peer's id, or at least its last {_MIN_ID_LETTERS} letters if they fit only one of "
            "yours. Nothing was changed"
        )
        for peer in sorted(known):
            error.add_note(f"your peer {peer}")
        raise error from None


def describe_peer(
    peer: PeerId, passport: SignedPassport | None, *, is_first: bool, is_beside_key: bool, is_running: bool
) -> str:
    """Return a peer's id with whatever may help its member to recognise it."""
    facts = ["running" if is_running else "not running"]
    if passport is not None:
        facts.append(f"in {countries.name_of(passport.payload.jurisdiction)}")
    if is_first:
        facts.append("the one that you joined with")
    if is_beside_key:
        facts.append("its state folder is beside the key")
    return f"{peer} ({', '.join(facts)})"


def ask_about_peers(suggested: Mapping[PeerId, bool], descriptions: Mapping[PeerId, str]) -> PeerChoice:
    """Ask the user about each peer, with the suggested answer as the default."""
    if suggested:
        print_message(
            "keep only your own machines, and no stolen one: `tapestry keys show STATE/identity.key` names each"
        )
    keep: list[PeerId] = []
    for peer, stays in suggested.items():
        if typer.confirm(f"keep peer {descriptions[peer]}?", default=stays, err=True):
            keep.append(peer)
    return PeerChoice(keep=tuple(keep), drop=tuple(peer for peer in suggested if peer not in keep))
