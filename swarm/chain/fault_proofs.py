"""Defines the files in STATE/evidence, which prove a participant's fault to anybody who has the run's charter.

A file is a msgpack envelope around one *proof*, which is about one round. The envelope also holds the few earlier
records that determine that round's voters and rules, so the proof can be verified without the run's history. Those
records themselves are only trusted. A reader that has the history can compare `Examined.previous` with it.

To add a kind of proof:

 1. Define a subclass of `_Proof` with a new tag, and add it to the union `Proof`.
 2. Write a function that verifies it and returns a `Finding`, and call that in `swarm.round.checking.examination`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

import msgspec

from swarm.chain.forks import ProvenFork
from swarm.chain.position import stored_position
from swarm.chain.records import LoadRecord, value_in
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.versioning import serialization

FORMAT = "tapestry-evidence"
VERSION = 1
MAX_FILE_BYTES = 4 * wire.MAX_CONTROL_BYTES
"""The size of the largest file that is read, which has room for four of the longest records."""


class _Proof(msgspec.Struct, frozen=True, tag_field="kind", forbid_unknown_fields=True):
    """The base class of all proofs. In a file, the field `kind` holds the tag."""


class ForkProof(_Proof, frozen=True, tag="fork"):
    """Two records of the same round (`swarm.chain.forks`)."""

    records: tuple[bytes, bytes]


class ForgedMeanProof(_Proof, frozen=True, tag="forged_mean"):
    """An owner's signed mean, with the inputs from which it does not follow (`swarm.reduce.recomputation`).

    Unless they are masked, those inputs are one chunk of each of several updates, which must stay in their region.
    """

    roster: wire.Sealed
    documents: tuple[bytes, ...]
    """The amendments and revocations that came into force with that roster."""
    statement: wire.Sealed
    input_list: bytes
    data: tuple[bytes, ...]
    """The bytes for each digest in that list."""
    ranges: bytes
    """The clipping ranges, if the round's sums are secure."""


class UnsignedResultProof(_Proof, frozen=True, tag="unsigned_result"):
    """A leader's value, and its signed answer about who has made its results (`swarm.chain.result_signatures`)."""

    value: bytes
    answer: wire.Sealed


Proof = ForkProof | ForgedMeanProof | UnsignedResultProof
"""The union of all kinds of proof."""


class _Header(msgspec.Struct, frozen=True):
    """The fields that every version of the envelope has."""

    format: str
    version: int


class Evidence(_Header, frozen=True, forbid_unknown_fields=True):
    """The content of one file."""

    run_id: str
    round: Annotated[int, msgspec.Meta(ge=1, le=wire.MAX_ROUND)]
    earlier_records: tuple[bytes, ...]
    """The record before `round`, and those that brought the amendments and the restart in force after it."""
    proof: Proof


@dataclass(frozen=True)
class Finding:
    """What a verified proof shows."""

    summary: str
    """What has happened, in one sentence without a full stop."""
    culprits: tuple[PeerId, ...]
    """The peers whose own signatures prove their fault."""
    suspects: tuple[PeerId, ...]
    """The peers that are probably at fault, but may be innocent."""
    details: tuple[str, ...]
    """Sentences on who did what."""


@dataclass(frozen=True)
class Examined:
    """A verified evidence file."""

    kind: str
    round: int
    previous: bytes
    """The digest of the record before `round`, according to the file."""
    finding: Finding


def encode_evidence(run: Run, load_record: LoadRecord, round_number: int, proof: Proof) -> bytes:
    """Return the file for a proof about a round. `load_record` reads this peer's own records before that round."""
    earlier_records = _records_that_determine(run, load_record, round_number - 1)
    return serialization.to_msgpack(Evidence(FORMAT, VERSION, run.id, round_number, earlier_records, proof))


def _records_that_determine(run: Run, load_record: LoadRecord, round_number: int) -> tuple[bytes, ...]:
    """Return the stored records that `stored_position` needs for the position after a round."""
    needed: dict[int, bytes] = {}

    def load_and_keep(number: int) -> bytes | None:
        record = load_record(number)
        if record is not None:
            needed[number] = record
        return record

    stored_position(run.genesis, load_and_keep, round_number)

    # That call skips the records of amendments whose rules this process has cached, and the reader has no such cache.
    number = round_number
    while number > 0:
        record = load_and_keep(number)
        if record is None:
            break
        number = min(value_in(record).amended_in, number - 1)
    return tuple(needed[number] for number in sorted(needed))


def decode_evidence(data: bytes) -> Evidence:
    """Decode a file without verifying its proof. Raises `ProtocolError` with a sentence for the user."""
    try:
        header = wire.decode(data, _Header)
    except ProtocolError:
        raise ProtocolError("it is no evidence file, or only a part of one: get a whole copy") from None
    if header.format != FORMAT:
        raise ProtocolError("it is no evidence file")
    if header.version != VERSION:
        raise ProtocolError(f"it has version {header.version}, and this release reads {VERSION}: upgrade Tapestry")

    try:
        return wire.decode(data, Evidence)
    except ProtocolError as error:
        raise ProtocolError(f"it is damaged, or needs a newer release of Tapestry ({error})") from None


# --- forks ------------------------------------------------------------------------------------------------------------


def describe_fork(fork: ProvenFork) -> Finding:
    """Put a fork into words."""
    voter_set = fork.voter_set
    details: list[str] = []
    for certificate in (fork.first, fork.second):
        ballot = certificate.ballot
        details.append(
            f"Record {certificate.digest.hex()[:16]} was decided in attempt {ballot.attempt}, led by "
            f"{_name_peers(voter_set, [ballot.leader])}. It is signed by {_name_peers(voter_set, certificate.signers)}."
        )

    summary = f"the run has forked: round {fork.round} has two different records, each signed by a quorum"
    if fork.equivocators:
        summary += f". Both were signed in one attempt by {_short_ids(fork.equivocators)}"
        details.append(
            f"Proven: {_name_peers(voter_set, fork.equivocators)} signed both records in the same attempt, which no "
            "honest voter does. Running a copy of a state folder, or deleting its file `acceptor`, has this effect too."
        )
    if fork.first.ballot != fork.second.ballot:
        summary += f". The suspect is {_short_ids([fork.suspect])}, which led the later attempt"
        details.append(
            f"Suspected: {_name_peers(voter_set, [fork.suspect])} led the later attempt, and had to propose the first "
            "decision again. It is innocent if a voter that signed both records hid its earlier vote, or had lost it."
        )
    elif fork.suspect not in fork.equivocators:
        details.append(f"Suspected: {_name_peers(voter_set, [fork.suspect])} led the attempt, and collects its votes.")

    others = fork.signed_both - fork.equivocators
    if others:
        details.append(
            f"Both records were signed in different attempts by {_name_peers(voter_set, others)}. An honest voter "
            "can be misled into that, so this alone is no fault."
        )
    suspects = () if fork.suspect in fork.equivocators else (fork.suspect,)
    return Finding(summary, tuple(sorted(fork.equivocators)), suspects, tuple(details))


def _name_peers(voter_set: VoterSet, peers: Iterable[PeerId]) -> str:
    """List peers with their whole ids, and with their members where the voter set names them."""
    member_of = dict(voter_set.members)
    return ", ".join(f"{peer} (of {member_of[peer]})" if peer in member_of else peer for peer in sorted(peers))


def _short_ids(peers: Iterable[PeerId]) -> str:
    return ", ".join(f"…{peer[-8:]}" for peer in sorted(peers))
