"""Creates and verifies restarts, with which the founders appoint new voters for a run that has lost its quorum.

A restart names the last record that counts, the voters of the next round, and a *term*, of which the highest wins. One
that names an earlier record is a rollback. It needs as many founders' signatures as the charter did, and can be
verified from the founding charter alone. `swarm.chain.restarts` applies it.
"""

import hashlib
from collections.abc import Sequence
from functools import lru_cache

import msgspec

from swarm.charter.amendment import MAX_EPOCH
from swarm.charter.checks import HEX_DIGEST, check_count, check_digest, check_peer_id
from swarm.charter.cosigning import Signature, check_quorum, signers, with_signature
from swarm.charter.documents import canonical, decode_as_written
from swarm.charter.manifest import Charter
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


class SignedRestart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A restart with its signatures. Nothing in it can be trusted until `verify_restart` accepts it."""

    restart: Restart
    signatures: tuple[Signature, ...] = ()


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


def sign_restart(signed: SignedRestart, charter: Charter, identity: Identity) -> SignedRestart:
    """Return the restart with one founder's signature added or replaced, in the order of the charter's founders.

    Raises:
        CharterError: The restart breaks a rule, or the key is not a founder's.
    """
    check_restart(signed.restart, charter)
    if identity.peer_id not in charter.founders.keys:
        raise CharterError(f"{identity.peer_id} is not one of the charter's founders")

    message = canonical_bytes(signed.restart)
    signatures = with_signature(signed.signatures, identity, RESTART_DOMAIN, message, charter.founders.keys)
    return SignedRestart(restart=signed.restart, signatures=signatures)


def verify_restart(signed: SignedRestart, charter: Charter) -> Restart:
    """Return a restart's contents if they are valid, belong to this run, and are signed by enough founders.

    Raises:
        CharterError: The message says in a sentence what is wrong.
    """
    check_restart(signed.restart, charter)
    if len(signed.signatures) > MAX_FOUNDERS:
        raise CharterError(f"the restart carries more than {MAX_FOUNDERS} signatures")

    # `valid_signers` counts any key, so all other signers have to be ruled out first.
    founders = charter.founders
    strangers = {entry.key for entry in signed.signatures} - set(founders.keys)
    if strangers:
        raise CharterError(f"the restart is signed by {min(strangers)}, which is not one of the charter's founders")
    check_quorum("the restart", len(valid_signers(signed)), founders.threshold, f"{len(founders.keys)} founders")
    return signed.restart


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

    is_digest = HEX_DIGEST.fullmatch(restart.record) is not None
    is_record_valid = is_digest if restart.round > 0 else restart.record == ""
    if not is_record_valid:
        raise CharterError("the restart's record must be 64 lowercase hexadecimal digits, and empty for round 0")
    _check_voters(restart, charter)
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
