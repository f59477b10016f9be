"""Makes and checks founders' restarts: a new electorate for a run that has lost its majority for good.

A restart names the last record that counts, the voters of the next round, and a term; the higher term wins. As many
founders as a charter needs sign it, and it verifies from the charter alone. `swarm.chain.restarts` applies it.
"""

import hashlib
from collections.abc import Sequence
from functools import lru_cache

import msgspec

from swarm.charter.amendment import MAX_EPOCH
from swarm.charter.checks import HEX_DIGEST, check_peer_id
from swarm.charter.cosigning import Signature, check_quorum, signers, with_signature
from swarm.charter.documents import canonical, decode_as_written
from swarm.charter.manifest import Charter
from swarm.charter.rules import MAX_FOUNDERS, MAX_GENESIS_PEERS, check_voter_member_names
from swarm.charter.signing import run_id
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

RESTART_DOMAIN = "restart"
MAX_RESTART_BYTES = 1_048_576
MAX_TERM = 1_000_000
MAX_RESTART_ROUND = 2**40
_REMEMBERED = 64


class Restart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The payload that founders sign."""

    run_id: str
    term: int
    """At least 1; a run without a restart is in term 0."""
    round: int
    """The last round that counts; 0 for the charter's state 0."""
    record: str
    """Hex digest of that round's record; empty for round 0."""
    peers: tuple[PeerId, ...]
    """The electorate of the round after `round`."""
    witnesses: tuple[PeerId, ...] = ()
    """The witnesses from then on, instead of the charter's."""
    members: tuple[str, ...] = ()
    """The member of each of `peers`, as in a charter's genesis; members that an amendment has added count too. From the
    next record on passports name each peer's member."""
    undoes: int = 0
    """In a rollback, the rounds after `round` that its founders knew of."""
    epoch: int = 0
    """In a rollback, the epoch that was in force. Amendments up to it count at once, whatever their `from_round`."""


class SignedRestart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An envelope. Trust nothing in it before `verify_restart`."""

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
    """An unsigned restart. Each elector comes after its member's name, which may be empty. Raises CharterError."""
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
    """One line of canonical JSON (RFC 8785). Raises CharterError for a number that JSON cannot hold exactly."""
    return canonical_bytes(signed) + b"\n"


def decode(data: bytes) -> SignedRestart:
    """The envelope in a file or a message. Nothing is verified yet. It must be exactly the bytes that `encode` writes.

    Raises:
        CharterError: too long, not JSON, a key that is missing, unknown or of the wrong type, or another spelling.
    """
    return decode_as_written(
        data, SignedRestart, encode, max_bytes=MAX_RESTART_BYTES, what="restart", error_type=CharterError
    )


def sign_restart(signed: SignedRestart, charter: Charter, identity: Identity) -> SignedRestart:
    """Adds (or renews) the signature of one founder; signatures stay in the founders' order.

    Raises:
        CharterError: the document breaks a rule, or the key is not a founder's.
    """
    check_restart(signed.restart, charter)
    if identity.peer_id not in charter.founders.keys:
        raise CharterError(f"{identity.peer_id} is not one of the charter's founders")
    message = canonical_bytes(signed.restart)
    signatures = with_signature(signed.signatures, identity, RESTART_DOMAIN, message, charter.founders.keys)
    return SignedRestart(restart=signed.restart, signatures=signatures)


def verify_restart(signed: SignedRestart, charter: Charter) -> Restart:
    """The payload, once it is consistent, of this run, and signed by enough founders.

    Raises:
        CharterError: one sentence that says what is wrong.
    """
    check_restart(signed.restart, charter)
    if len(signed.signatures) > MAX_FOUNDERS:
        raise CharterError(f"the restart carries more than {MAX_FOUNDERS} signatures")
    if strangers := sorted({entry.key for entry in signed.signatures} - set(charter.founders.keys)):
        raise CharterError(f"the restart is signed by {strangers[0]}, which is not one of the charter's founders")
    founders = charter.founders
    check_quorum("the restart", len(valid_signers(signed)), founders.threshold, f"{len(founders.keys)} founders")
    return signed.restart


@lru_cache(_REMEMBERED)
def valid_signers(signed: SignedRestart) -> frozenset[PeerId]:
    """The keys with a valid signature. Whether they are founders' is not checked here."""
    keys = {entry.key for entry in signed.signatures}
    return signers(signed.signatures, keys, RESTART_DOMAIN, canonical_bytes(signed.restart))


def check_restart(restart: Restart, charter: Charter) -> None:
    """Judges the payload alone. Raises CharterError with the first rule that is broken."""
    if restart.run_id != run_id(charter):
        raise CharterError(f"the restart is of another run ({restart.run_id[:16]!r}...)")
    if not 1 <= restart.term <= MAX_TERM:
        raise CharterError(f"the restart's term is {restart.term}, expected 1 to {MAX_TERM}")
    if not 0 <= restart.round <= MAX_RESTART_ROUND:
        raise CharterError(f"the restart follows round {restart.round}, expected 0 to {MAX_RESTART_ROUND}")
    if not (0 <= restart.undoes <= MAX_RESTART_ROUND and 0 <= restart.epoch <= MAX_EPOCH):
        raise CharterError(f"the restart undoes {restart.undoes} rounds in epoch {restart.epoch}, which cannot be")
    if not (HEX_DIGEST.fullmatch(restart.record) if restart.round else restart.record == ""):
        raise CharterError("the restart's record must be 64 lowercase hexadecimal digits, and empty for round 0")
    if not 1 <= len(restart.peers) <= MAX_GENESIS_PEERS or len(restart.witnesses) > MAX_GENESIS_PEERS:
        raise CharterError(f"the restart's electorate must have 1 to {MAX_GENESIS_PEERS} peers")
    voters = (*restart.peers, *restart.witnesses)
    if len(set(voters)) < len(voters):
        raise CharterError("the restart names an elector twice")
    for peer in voters:
        check_peer_id("the restart's electorate", peer)
    check_voter_member_names("the restart", restart.peers, restart.members)
    if restart.witnesses and charter.quorum.kind != "majority":
        raise CharterError(
            f'quorum.kind "{charter.quorum.kind}" has no witnesses, and neither has a restart of such a run'
        )


def restart_digest(restart: Restart) -> bytes:
    """SHA-256 of the payload, without signatures."""
    return hashlib.sha256(canonical_bytes(restart)).digest()


def canonical_bytes(document: Restart | SignedRestart) -> bytes:
    return canonical(serialization.to_builtins(document), "restart")
