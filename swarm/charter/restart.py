"""Creates and verifies restarts, with which the founders appoint new voters for a run that has lost its quorum.

A restart names the last record that counts, the voters of the next round, and a *term*, of which the highest wins. One
that names an earlier record is a rollback. It needs as many founders' signatures as the charter did, and can be
verified from the founding charter alone. `swarm.chain.restarts` applies it.

A founder that has replaced its key signs with the new one, and the restart then carries that founder's key changes as
proof. Old restarts must stay valid, so `verify_restart` also accepts a key that has been replaced since. Peers apply
`check_keys_are_current` before they follow a new one.

An *opening* is a restart that the charter's opening key signs in place of the founders. It can only begin the run at
round 0, and peers refuse it once the run is under way (`swarm.chain.position.check_opening_is_timely`).
"""

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache

import msgspec

from swarm.charter.amendment import MAX_EPOCH
from swarm.charter.checks import HEX_DIGEST, check_count, check_digest, check_peer_id
from swarm.charter.cosigning import Signature, check_quorum, signers, with_signature
from swarm.charter.documents import canonical, decode_as_written
from swarm.charter.key_advice import replaced_key_advice
from swarm.charter.key_change import KeyHistory, has_signed_recovery_key, verify_history
from swarm.charter.manifest import Charter
from swarm.charter.revocation import MAX_REVOCATIONS
from swarm.charter.rules import MAX_FOUNDERS, MAX_GENESIS_PEERS, check_voter_member_names
from swarm.charter.signing import run_id
from swarm.charter.withdrawal import MAX_LISTED
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

RESTART_DOMAIN = "restart"
MAX_RESTART_BYTES = 1_048_576
MAX_TERM = 1_000_000
MAX_OPENING_TERM = MAX_TERM // 2
"""The higher terms are reserved, so that the founders can overrule any opening."""
YOUNG_ROUNDS = 8
"""The rounds during which a run may begin anew. An open run can also take back this many rounds by itself."""
MAX_RESTART_ROUND = 2**40
_MAX_TOKENS = 2**53
_MAX_SECONDS = 2**40
_CACHED_RESTARTS = 64


class Retraining(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The purpose and the cost of a rollback that undoes withdrawn data, for those who are asked to sign it."""

    withdrawals: tuple[str, ...]
    """The ids of the members' statements (`swarm.charter.withdrawal`)."""
    tokens: int
    """The tokens of the undone rounds, when the rollback was proposed."""
    seconds: int
    """An estimate of the time that it takes to repeat those rounds, or 0 if there is none."""


class Restart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The statement that the founders sign."""

    run_id: str
    term: int
    """This is at least 1, because a run without a restart is in term 0."""
    round: int
    """The last round that counts, or 0 to start again from the initial weights."""
    record: str
    """The digest of that round's record in hex, which is empty for round 0."""
    peers: tuple[PeerId, ...]
    """The voting peers of the round after `round`."""
    witnesses: tuple[PeerId, ...] = ()
    """The witnesses from then on, which replace the charter's. A witness is a voter that keeps no model."""
    members: tuple[str, ...] = ()
    """For each of `peers`, the name of the member that it belongs to, which may be one that an amendment has added.

    It is needed only for the first round after the restart. From then on, each peer's passport names its member.
    """
    undoes: int = 0
    """In a rollback, the number of rounds after `round` that the founders knew of."""
    epoch: int = 0
    """In a rollback, the number of the amendment that was in force.

    The amendments up to this one apply at once, even if the run goes back to a round before their `from_round`.
    """
    retraining: Retraining | None = None
    """This is set in a rollback that undoes withdrawn data."""
    finish_from: int = 0
    """If the run has an end, the round in which its final rounds begin again, so that it retrains for as long as it
    had trained. With 0, a finish that was undone counts from the first new record."""
    documents: tuple[str, ...] = ()
    """The digests of the governance documents with which the first new record must begin.

    These are the entries of the log after `round`, so that a rollback leaves the rules alone. If the quorum is
    lost, the founders also append the requests that were waiting for a record.
    """


class SignedRestart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A restart with its signatures. Nothing in it can be trusted until `verify_restart` accepts it."""

    restart: Restart
    signatures: tuple[Signature, ...] = ()
    key_histories: tuple[KeyHistory, ...] = ()
    """For each signer that has replaced its key, the changes that lead from the charter's key to its own."""


def new_restart(
    charter: Charter,
    *,
    term: int,
    round_number: int,
    record: str,
    voting_peers: Sequence[tuple[str, PeerId]],
    witnesses: Sequence[PeerId],
) -> Restart:
    """Return an unsigned restart, or raise `CharterError` if it would be invalid.

    Args:
        voting_peers: Pairs of a member's name, which may be empty, and a peer id.
    """
    members = tuple(name for name, _ in voting_peers)
    restart = Restart(
        run_id=run_id(charter),
        term=term,
        round=round_number,
        record=record,
        peers=tuple(peer for _, peer in voting_peers),
        members=members if any(members) else (),
        witnesses=tuple(witnesses),
    )
    check_restart(restart, charter)
    return restart


def encode(signed: SignedRestart) -> bytes:
    """Return a restart as one line of canonical JSON (RFC 8785), or raise `CharterError` if it has no such form."""
    return canonical_bytes(signed) + b"\n"


def decode(data: bytes) -> SignedRestart:
    """Decode a restart from a file or a message, without verifying it.

    Raises:
        CharterError: The data is too long, is not a valid restart, or is not exactly what `encode` would write.
    """
    return decode_as_written(
        data, SignedRestart, encode, max_bytes=MAX_RESTART_BYTES, what="restart", error_type=CharterError
    )


def sign_restart(
    signed: SignedRestart, charter: Charter, identity: Identity, histories: Iterable[KeyHistory] = ()
) -> SignedRestart:
    """Return the restart with one founder's signature added or replaced, in the order of the charter's founders.

    Args:
        histories: The founders' keys, as far as the caller knows them.

    Raises:
        CharterError: The restart breaks a rule, or the key is not a founder's.
    """
    check_restart(signed.restart, charter)
    message = canonical_bytes(signed.restart)
    if identity.peer_id == charter.founders.opening_key:
        _check_opening(signed.restart)
        signatures = with_signature((), identity, RESTART_DOMAIN, message, [identity.peer_id])
        return SignedRestart(restart=signed.restart, signatures=signatures)

    by_founder = {history.member.key: history for history in (*signed.key_histories, *histories) if history.changes}
    keys = [by_founder[key].key if key in by_founder else key for key in charter.founders.keys]
    if identity.peer_id not in keys:
        for history in by_founder.values():
            if identity.peer_id in history.keys:
                raise CharterError(replaced_key_advice(history))
        raise CharterError(f"{identity.peer_id} is not one of the charter's founders")

    signatures = with_signature(signed.signatures, identity, RESTART_DOMAIN, message, keys)
    return with_key_histories(SignedRestart(restart=signed.restart, signatures=signatures), by_founder.values())


def with_key_histories(signed: SignedRestart, histories: Iterable[KeyHistory]) -> SignedRestart:
    """Return the restart with those of the founders' histories that prove a signer's key, and no others."""
    keys = {entry.key for entry in signed.signatures}
    needed = [history for history in histories if history.key != history.member.key and history.key in keys]
    needed.sort(key=lambda history: history.member.key)
    return msgspec.structs.replace(signed, key_histories=tuple(needed))


def verify_restart(signed: SignedRestart, charter: Charter) -> Restart:
    """Return a restart's contents if they are valid, belong to this run, and are signed by enough founders.

    Raises:
        CharterError: The message says in a sentence what is wrong.
    """
    check_restart(signed.restart, charter)
    if len(signed.signatures) > MAX_FOUNDERS:
        raise CharterError(f"the restart carries more than {MAX_FOUNDERS} signatures")

    if is_opening(signed, charter):
        _check_opening(signed.restart)
        if signed.key_histories or not valid_signers(signed):
            raise CharterError("the restart is not validly signed by the opening key")
        return signed.restart

    # `valid_signers` counts any key, so all other signers have to be ruled out first.
    founders = charter.founders
    strangers = {entry.key for entry in signed.signatures} - set(_proven_keys(signed, charter).values())
    if strangers:
        raise CharterError(f"the restart is signed by {min(strangers)}, which is not one of the charter's founders")
    check_quorum("the restart", len(valid_signers(signed)), founders.threshold, f"{len(founders.keys)} founders")
    return signed.restart


def is_opening(signed: SignedRestart, charter: Charter) -> bool:
    """Return whether a restart claims to be signed by the charter's opening key alone."""
    opening_key = charter.founders.opening_key
    return bool(opening_key) and [entry.key for entry in signed.signatures] == [opening_key]


def _check_opening(restart: Restart) -> None:
    """Raise `CharterError` if a restart does more than to name the peers that begin the run."""
    opening = Restart(
        run_id=restart.run_id, term=restart.term, round=0, record="", peers=restart.peers, members=restart.members
    )
    if restart != opening or restart.term > MAX_OPENING_TERM:
        raise CharterError("the opening key can only name the peers that begin the run: sign with the founder's key")


def _proven_keys(signed: SignedRestart, charter: Charter) -> dict[PeerId, PeerId]:
    """Return the one key with which each founder may have signed, by its key in the charter. Raises `CharterError`."""
    keys = {key: key for key in charter.founders.keys}
    if len(signed.key_histories) > len(keys):
        raise CharterError("the restart carries more key histories than there are founders")
    for history in signed.key_histories:
        if history.member.key not in keys:
            raise CharterError("the restart carries key changes of somebody who is not one of the charter's founders")
        verify_history(history, signed.restart.run_id, charter.members)
        keys[history.member.key] = history.key
    return keys


def check_keys_are_current(signed: SignedRestart, term: int, charter: Charter, histories: Iterable[KeyHistory]) -> None:
    """Raise `CharterError` if a verified restart owes its quorum to keys that were replaced before it was made.

    Args:
        term: The restart's ballot term, which key changes refer to.
        histories: The founders' keys, as far as the caller knows them.
    """
    proven_keys = _proven_keys(signed, charter)
    carried = {history.member.key: history for history in signed.key_histories}
    for known in histories:
        if known.newest is not None and term <= known.newest.term:
            continue  # The restart is older than the change.

        # The restart may carry changes that the caller has not heard of, but they must continue those that it knows.
        first_key = known.member.key
        history = _continue_history(known, carried[first_key]) if first_key in carried else known
        if history.key != proven_keys[first_key]:
            del proven_keys[first_key]

    founders = charter.founders
    current_signers = valid_signers(signed).intersection(proven_keys.values())
    among = f"{len(founders.keys)} founders, with keys that have not been replaced,"
    check_quorum("the restart", len(current_signers), founders.threshold, among)


def _continue_history(known: KeyHistory, carried: KeyHistory) -> KeyHistory:
    """Return the known history, followed by those changes of the carried one that validly continue it."""
    recovery_key = carried.member.recovery_key
    signature = carried.member.recovery_signature
    history = known
    for change in carried.changes:
        # A rollback may lead to a round before the amendment that gave the member its recovery key.
        if not history.recovery_key and has_signed_recovery_key([history.key], recovery_key, signature):
            member = msgspec.structs.replace(history.member, recovery_key=recovery_key, recovery_signature=signature)
            history = KeyHistory(member, history.changes)
        with suppress(CharterError):
            history = history.after(change)
    return history


@lru_cache(_CACHED_RESTARTS)
def valid_signers(signed: SignedRestart) -> frozenset[PeerId]:
    """Return the keys that have validly signed a restart, whether or not they are founders'."""
    keys = {entry.key for entry in signed.signatures}
    return signers(signed.signatures, keys, RESTART_DOMAIN, canonical_bytes(signed.restart))


def check_restart(restart: Restart, charter: Charter) -> None:
    """Raise `CharterError` for the first rule that a restart's contents break, without looking at its signatures."""
    if restart.run_id != run_id(charter):
        raise CharterError(f"the restart is of another run ({restart.run_id[:16]!r}...)")
    if not 1 <= restart.term <= MAX_TERM:
        raise CharterError(f"the restart's term is {restart.term}, expected 1 to {MAX_TERM}")
    if not 0 <= restart.round <= MAX_RESTART_ROUND:
        raise CharterError(f"the restart follows round {restart.round}, expected 0 to {MAX_RESTART_ROUND}")
    if not (0 <= restart.undoes <= MAX_RESTART_ROUND and 0 <= restart.epoch <= MAX_EPOCH):
        raise CharterError(f"the restart undoes {restart.undoes} rounds in epoch {restart.epoch}, which cannot be")
    if not 0 <= restart.finish_from <= MAX_RESTART_ROUND:
        raise CharterError(f"the restart finishes from round {restart.finish_from}, expected 0 to {MAX_RESTART_ROUND}")

    is_digest = HEX_DIGEST.fullmatch(restart.record) is not None
    is_record_valid = is_digest if restart.round > 0 else restart.record == ""
    if not is_record_valid:
        raise CharterError("the restart's record must be 64 lowercase hexadecimal digits, and empty for round 0")
    _check_voters(restart, charter)
    check_count("the restart's documents", len(restart.documents), 0, MAX_EPOCH + MAX_REVOCATIONS)
    for digest in restart.documents:
        check_digest("a document of the restart", digest)
    if restart.retraining is not None:
        _check_retraining(restart.retraining)


def _check_retraining(retraining: Retraining) -> None:
    check_count("the restart's withdrawals", len(retraining.withdrawals), 1, MAX_LISTED)
    for withdrawal_id in retraining.withdrawals:
        check_digest("a withdrawal of the restart", withdrawal_id)
    if not (0 <= retraining.tokens <= _MAX_TOKENS and 0 <= retraining.seconds <= _MAX_SECONDS):
        raise CharterError("the restart states a cost of retraining that cannot be")


def _check_voters(restart: Restart, charter: Charter) -> None:
    if not 1 <= len(restart.peers) <= MAX_GENESIS_PEERS or len(restart.witnesses) > MAX_GENESIS_PEERS:
        raise CharterError(f"the restart's voter set must have 1 to {MAX_GENESIS_PEERS} peers")
    voters = (*restart.peers, *restart.witnesses)
    if len(set(voters)) < len(voters):
        raise CharterError("the restart names a voter twice")
    for peer in voters:
        check_peer_id("the restart's voter set", peer)

    check_voter_member_names("the restart", restart.peers, restart.members)
    if restart.witnesses and charter.quorum.kind != "majority":
        raise CharterError(
            f'quorum.kind "{charter.quorum.kind}" has no witnesses, and neither has a restart of such a run'
        )


def restart_digest(restart: Restart) -> bytes:
    """Return the SHA-256 of a restart without its signatures."""
    return hashlib.sha256(canonical_bytes(restart)).digest()


def canonical_bytes(document: Restart | SignedRestart) -> bytes:
    """Return a restart, with or without its signatures, as canonical JSON (RFC 8785)."""
    return canonical(serialization.to_builtins(document), "restart")
