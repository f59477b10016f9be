"""`tapestry run rekey`: a member replaces its lost or stolen key, or names a recovery key.

A key change (`swarm.charter.key_change`) needs no other member. It may end the passport of the very visit that delivers
it, so the command visits twice: with the old key to deliver the change, and with the new one to see that it has won.

A member's first recovery key is instead an amendment. The commit records then settle which key it is, and the other
members agree to the release that it needs.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli.output import JsonFlag, print_message
from peers.cli.run.access import InviteArgument, find_access
from peers.cli.run.enacting import describe_documents, enact, open_steering
from peers.cli.run.kept_peers import PeerChoice, ask_about_peers, choose_peers, describe_peer, is_named_by, peer_beside
from peers.cli.run.visit import Outcome, Visit, YesFlag, check_member, should_ask, visit_run
from swarm.charter import epochs, proposal
from swarm.charter.epochs import Rules
from swarm.charter.key_advice import replaced_key_advice
from swarm.charter.key_change import KeyHistory, SignedKeyChange, sign_recovery_key
from swarm.charter.needs import replaces_keys
from swarm.errors import CharterError, NetworkError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from swarm.chain.run import Run
    from swarm.observer.steering import Steering

_RECORD_WAIT_S = 30.0
"""How long to wait for a record. Peers apply a change at once, and the run may be waiting for this member's peer."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """What a member wants to change. The two key files are created if they do not exist."""

    new: Path | None = None
    new_recovery: Path | None = None
    peers: PeerChoice = field(default_factory=PeerChoice)


@dataclass(frozen=True)
class Delivered:
    """A key change that the run's nodes have taken."""

    signed: SignedKeyChange
    request: Request
    stays: Mapping[PeerId, bool]
    """For each known peer of the member, whether it stays in the run."""
    invite: str
    """The invite that has reached the run, which differs from the typed one if its server has moved."""


def rekey(
    invite: InviteArgument = None,
    identity: Annotated[
        Path | None,
        typer.Option(
            metavar="KEY", description="The member's recovery key, or its current key, which is found by default."
        ),
    ] = None,
    new: Annotated[
        Path | None,
        typer.Option(metavar="KEY", description="The member's new key file, which is made if it is absent."),
    ] = None,
    new_recovery: Annotated[
        Path | None,
        typer.Option(
            metavar="KEY", description="A first recovery key, or one that replaces the recovery key in --identity."
        ),
    ] = None,
    keep: Annotated[
        list[str] | None,
        typer.Option(metavar="PEER", description="One of your peers that stays in the run. Repeatable."),
    ] = None,
    keep_all: Annotated[
        bool, typer.Option("--keep-all", description="Keep every peer that the old key admitted. Not for a stolen key.")
    ] = False,
    drop: Annotated[
        list[str] | None,
        typer.Option(metavar="PEER", description="A peer to shut out, such as a stolen one. Repeatable."),
    ] = None,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Replace your member key. Nobody else has to agree. If the key may be stolen, use the recovery key.

    Your first peer stays in the run. Others that the old key admitted are shut out, unless you keep them.
    """
    if not (new or new_recovery or keep or drop):
        raise UsageError("give --new with the file for the new key, which is made if it does not exist")
    # A recovery key overrules the current one, so it signs only if the user names it.
    invite, identity = find_access(invite, identity, check_member)
    choice = PeerChoice(keep=tuple(keep or ()), drop=tuple(drop or ()), keeps_all=keep_all, own=peer_beside(identity))
    request = Request(new=new, new_recovery=new_recovery, peers=choice)
    if new_recovery and not (new or keep or drop):
        visit_run(invite, identity, check_owner, partial(add_recovery_key, new_recovery)).show(as_json=as_json)
        return

    if new and should_ask(yes=yes) and not (keep or drop or keep_all):
        suggested, descriptions = visit_run(invite, identity, check_owner, partial(_suggest_peers, request))
        request = Request(new=new, new_recovery=new_recovery, peers=ask_about_peers(suggested, descriptions))

    delivered = visit_run(invite, identity, check_owner, partial(deliver_change, request))
    check_new_key = partial(_check_new_key, delivered.signed)
    outcome = visit_run(delivered.invite, new or identity, check_new_key, partial(confirm_change, delivered))
    outcome.show(as_json=as_json)


def check_owner(run: "Run", key: PeerId) -> None:
    """Raise a `CharterError` unless this key may change a member's keys."""
    _history_owned_by(run.rules, key)


def _history_owned_by(rules: Rules, key: PeerId) -> KeyHistory:
    """Return the keys of the member whose current key or recovery key this is. Raises `CharterError`."""
    history = rules.history_with(key)
    if history is None:
        raise CharterError(
            f"{key} is no key of a member of run {rules.charter.run.name}: give --identity with your member key, or "
            "with the STATE-recovery.key that `tapestry join` wrote. If both are lost, "
            "`tapestry successor STATE FOLDER` founds a run with the same members and model"
        )

    name = history.member.name
    if rules.revoked.has_expelled(history):
        raise CharterError(f"the members have expelled {name}, so only a new invitation can bring it back")
    if key == history.recovery_key:
        return history
    if key != history.key:
        raise CharterError(replaced_key_advice(history))
    if rules.revoked.has_key(key):
        raise CharterError(f"{name} has left the run: only its recovery key or a new invitation can bring it back")
    return history


# --- replacing a key --------------------------------------------------------------------------------------------------


async def _open_for_change(request: Request, visit: Visit) -> "tuple[Steering, KeyHistory]":
    """Fetch the run's rules and the member's keys, and check that the visit's key can make the requested change."""
    from swarm.observer.steering import Steering

    steering = Steering(visit.entrance, visit.report)  # Not `open_steering`, as a finished run still needs its keys.
    await steering.refresh()
    history = _history_owned_by(steering.rules, visit.key.peer_id)

    add_first = f"`tapestry run rekey {visit.invite} --identity KEY --new-recovery RECOVERY_KEY`"
    if not replaces_keys(steering.rules.charter):
        raise CharterError(
            "this run admits releases before 0.11, which cannot follow a key change. Upgrade every peer and server, "
            f"and propose a recovery key with {add_first}. Once the members have signed that, type this line again"
        )
    if visit.key.peer_id == history.recovery_key:
        if request.new is None:
            raise UsageError("with a recovery key, give --new too: a new key file, or that of the current key")
    elif request.new_recovery is not None:
        _check_has_no_recovery_key(history)
        raise UsageError(f"the other members sign a first recovery key, so propose that alone, with {add_first}")
    return steering, history


def _check_has_no_recovery_key(history: KeyHistory) -> None:
    if history.recovery_key:
        raise CharterError(
            f"{history.member.name} has a recovery key, and only that can replace it: give it as --identity, with "
            "--new and --new-recovery. If it is lost, leave the run and ask for a new invitation"
        )


async def _suggest_peers(request: Request, visit: Visit) -> tuple[dict[PeerId, bool], dict[PeerId, str]]:
    """Return for each known peer of the member whether it would stay, and a description."""
    steering, history = await _open_for_change(request, visit)
    suggested = choose_peers(steering, history, visit.key.peer_id, request.peers)
    passports = steering.passports_of(history.member.name)
    first_peers = steering.first_peers_of(history.member)
    descriptions = {
        peer: describe_peer(
            peer,
            passports.get(peer),
            is_first=peer in first_peers,
            is_beside_key=peer == request.peers.own,
            is_running=peer in visit.entrance.announcements,
        )
        for peer in suggested
    }
    return suggested, descriptions


async def deliver_change(request: Request, visit: Visit) -> Delivered:
    """Sign the key change with the visit's key and the new ones, and hand it to the run's nodes."""
    steering, history = await _open_for_change(request, visit)
    rules = steering.rules
    stays = choose_peers(steering, history, visit.key.peer_id, request.peers)

    # The new keys reach the disk before the run hears of them.
    new_key = visit.key if request.new is None else Identity.load_or_make(request.new)
    new_recovery_key = None if request.new_recovery is None else Identity.load_or_make(request.new_recovery)
    _check_new_keys(history, new_key, new_recovery_key, stays)
    if new_key.peer_id == history.key:
        stays = _with_peers_of_current_key(steering, history, stays, request)

    signed = proposal.new_key_change(
        rules,
        history,
        visit.key,
        key=new_key,
        recovery_key=new_recovery_key,
        peers=[peer for peer, is_kept in stays.items() if is_kept],
        term=steering.term,
    )
    for warning in steering.warnings_for(epochs.encode(signed)):
        print_message(warning)
    await steering.deliver([epochs.encode(signed)])
    return Delivered(signed, request, stays, visit.invite)


def _check_new_keys(
    history: KeyHistory, key: Identity, recovery: Identity | None, peers: Mapping[PeerId, bool]
) -> None:
    """Refuse new keys that are retired, or that a peer holds."""
    if key.peer_id != history.key and key.peer_id in history.keys:
        raise UsageError("--new is a key that has been replaced, and may be stolen: name a file that does not exist")
    if recovery is not None and recovery.peer_id in history.keys:
        raise UsageError("--new-recovery is or was the member's key: name a file that does not exist")
    if key.peer_id in peers or (recovery is not None and recovery.peer_id in peers):
        raise UsageError("a member's keys run no peer, and that file is a peer's: name a file that does not exist")


def _with_peers_of_current_key(
    steering: "Steering", history: KeyHistory, stays: Mapping[PeerId, bool], request: Request
) -> dict[PeerId, bool]:
    """Return who stays if the member's key remains the same, in which case so do the passports that it has signed."""
    if not (request.new_recovery or request.peers.keep or request.peers.drop):
        raise UsageError(f"--new is the current key of {history.member.name} already, so there is nothing to change")

    passports = steering.passports_of(history.member.name)
    admitted = {peer for peer, signed in passports.items() if signed.signer == history.key}
    for peer in sorted(admitted):
        if any(is_named_by(peer, text) for text in request.peers.drop):
            raise UsageError(
                f"the current key has admitted {peer}: give a new key with --new, or `tapestry run ban` it"
            )
    return {peer: is_kept for peer, is_kept in stays.items() if peer not in admitted}


def _check_new_key(signed: SignedKeyChange, run: "Run", key: PeerId) -> None:
    """Raise a `CharterError` unless the rules at the invite's nodes give the member this key."""
    history = run.rules.history_from(signed.change.first_key)
    if history is not None and history.position < signed.change.position:
        raise NetworkError(
            "the peers have the new key, but the invite's node has not heard of it yet. It will within a round"
        )
    _check_has_won(signed, run.rules)


def _check_has_won(signed: SignedKeyChange, rules: Rules) -> None:
    history = rules.history_from(signed.change.first_key)
    if history is not None and history.position >= signed.change.position and history.key != signed.change.key:
        raise CharterError(f"another change has won: {replaced_key_advice(history)}")


async def confirm_change(delivered: Delivered, visit: Visit) -> Outcome:
    """Wait a little for the record that carries a change, check that no rival has won, and say what comes next."""
    from swarm.observer.steering import NoQuorum, Steering

    signed = delivered.signed
    steering = Steering(visit.entrance, visit.report)
    await steering.refresh()
    await steering.deliver([epochs.encode(signed)])
    position = None
    # The change counts without a record, whether the run is slow, paused or finished.
    with suppress(TimeoutError, NetworkError, StateError):
        async with asyncio.timeout(_RECORD_WAIT_S):
            position = await steering.wait_until_committed()
    for rules in await asyncio.gather(*map(steering.rules_at, visit.boards)):
        _check_has_won(signed, rules)

    outcome = _describe_change(delivered)
    if position is None or isinstance(position, NoQuorum):
        outcome.add("the run's nodes follow this now, and the next record will carry it", from_round=None)
    else:
        outcome.add(f"the record of round {position.rules.since} carries it", from_round=position.rules.since)

    outcome.add(*_describe_peers(delivered, visit))
    if isinstance(position, NoQuorum):
        key_file = shell_word(delivered.request.new or "KEY")
        recover = f"tapestry run recover {visit.invite} --identity {key_file} --anyway"
        outcome.add(f"the peers that stay have no quorum now. If they do not regain it, type `{recover}`")
    return outcome


def _describe_change(delivered: Delivered) -> Outcome:
    change = delivered.signed.change
    request = delivered.request
    outcome = Outcome(
        {
            "run_id": change.run_id,
            "member": change.member,
            "key": change.key,
            "file": None if request.new is None else str(request.new),
            "recovery_file": None if request.new_recovery is None else str(request.new_recovery),
            "kept_peers": sorted(peer for peer, is_kept in delivered.stays.items() if is_kept),
            "excluded_peers": sorted(peer for peer, is_kept in delivered.stays.items() if not is_kept),
            "in_force": True,
        }
    )
    if request.new is not None:
        outcome.add(f"the key of {change.member} is now {request.new}, and its earlier keys can sign nothing more")
    if request.new_recovery is not None:
        outcome.add(f"its recovery key is now {request.new_recovery}: move that off this machine")
    elif change.is_recovery:
        outcome.add("the recovery key stays the same: put it back in its safe place")
    return outcome


def _describe_peers(delivered: Delivered, visit: Visit) -> list[str]:
    """Say which of the member's peers stay, and how to correct that or start another."""
    key_file = shell_word(delivered.request.new or "KEY")
    drop_command = f"tapestry run rekey {visit.invite} --identity {key_file} --drop PEER"
    keep_command = f"tapestry run rekey {visit.invite} --identity {key_file} --keep PEER"
    kept = sorted(peer for peer, is_kept in delivered.stays.items() if is_kept)
    excluded = sorted(delivered.stays.keys() - kept)

    lines = [f"peer {peer} stays in the run" for peer in kept]
    lines += [f"peer {peer} is shut out" for peer in excluded]
    if kept:
        lines.append(f"if a machine was stolen too, shut it out with `{drop_command}`")
    if excluded:
        lines.append(f"if one that is shut out is yours, type `{keep_command}`, and start it again")

    name = delivered.signed.change.member
    running = {peer for peer in visit.entrance.announcements if visit.entrance.member_of(peer) == name}
    if not running.difference(excluded):
        lines.append(
            f"{name} has no running peer. Start one that stays, or a new one with your first invitation: "
            f"`tapestry join INVITATION --member-key {key_file} --data DIR`. Without the invitation, use "
            f"`tapestry join {visit.invite} --data DIR`, which shows how to admit it"
        )
    return lines


# --- naming a first recovery key --------------------------------------------------------------------------------------


async def add_recovery_key(file: Path, visit: Visit) -> Outcome:
    """Propose the amendment that gives the visiting member its first recovery key."""
    history = _history_owned_by(visit.entrance.run.rules, visit.key.peer_id)
    _check_has_no_recovery_key(history)
    steering = await open_steering(visit)
    rules = steering.rules

    recovery_key = Identity.load_or_make(file).peer_id
    if rules.history_with(recovery_key) is not None:
        raise UsageError("--new-recovery is a member's key already: name a file that does not exist")
    signature = sign_recovery_key(visit.key, recovery_key)
    entry = replace(history.member, recovery_key=recovery_key, recovery_signature=signature)
    members = tuple(entry if member.key == entry.key else member for member in rules.charter.members)
    amendment = proposal.next_epoch(
        rules, replace(rules.charter, members=members), f"{entry.name} names a recovery key"
    )

    outcome = describe_documents([amendment], rules)
    outcome.add(
        f"the recovery key is {file}. It works once this is in force: move it off this machine, to a safe place",
        member=entry.name,
        recovery_file=str(file),
    )
    await enact(visit, steering, [amendment], outcome)
    return outcome
