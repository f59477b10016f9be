"""Verifies an evidence file (`swarm.chain.fault_proofs`) from the run's charter alone, and says what it proves."""

from dataclasses import dataclass

from swarm.chain.fault_proofs import (
    Evidence,
    Examined,
    Finding,
    ForgedMeanProof,
    ForkProof,
    UnsignedResultProof,
    decode_evidence,
    describe_fork,
)
from swarm.chain.forks import prove_fork
from swarm.chain.owner_statements import read_statement
from swarm.chain.position import ChainPosition, stored_position
from swarm.chain.records import LoadRecord, Value, round_of, rules_after, value_digest
from swarm.chain.result_signatures import find_unsigned_result, read_owner_statements
from swarm.chain.roster import Roster, read_roster
from swarm.chain.run import Run
from swarm.charter.epochs import apply_record_documents
from swarm.errors import CharterError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.input_lists import VerifiedList
from swarm.reduce.kept_inputs import MeanInputs
from swarm.reduce.recomputation import UnverifiableError
from swarm.round.schemes.factory import summing_scheme
from swarm.vector.digest import chunk_digest


@dataclass(frozen=True)
class ProvenForgery:
    """A forged mean or result, according to a verified proof."""

    finding: Finding
    culprit: PeerId
    roster: Roster
    subject: bytes
    """The digest of the result or value that is wrong. It is empty for a group's sum, which no record names."""
    fewest_members: int = 0
    """The number of members in the smallest input that the proof contains, or 0 if it contains none."""
    shows_updates: bool = False
    """Whether those inputs are not masked."""


def examine_evidence(run: Run, data: bytes) -> Examined:
    """Verify a file against a run's charter, and return what it shows.

    Raises:
        ProtocolError: The file is malformed, belongs to another run, or proves nothing.
    """
    evidence = decode_evidence(data)
    if evidence.run_id != run.id:
        raise ProtocolError(
            f"it is about run {evidence.run_id[:16]}, and the charter is that of run {run.id[:16]}: give that run's "
            "founding charter"
        )

    run = run.genesis
    try:
        position = _position_before(run, evidence)
        match evidence.proof:
            case ForkProof(records):
                finding = describe_fork(prove_fork(run, position, *records))
            case _:
                finding = _prove_forgery(run, position, evidence.proof).finding
    except ProtocolError as error:
        raise ProtocolError(f"it proves nothing: {error}") from None
    return Examined(str(evidence.proof.__struct_config__.tag), evidence.round, position.digest, finding)


def prove_forgery(run: Run, load_record: LoadRecord, data: bytes) -> ProvenForgery:
    """Verify a file about a forged mean or result in a running peer, whose own records `load_record` reads.

    The records in the file are ignored. Nobody has verified them, and rules that follow from records are cached.

    Raises:
        ProtocolError: The file is malformed, is about a fork, another run or a future round, or proves nothing.
    """
    evidence = decode_evidence(data)
    if evidence.run_id != run.id or isinstance(evidence.proof, ForkProof):
        raise ProtocolError("evidence that is not about a forgery in this run")
    position = stored_position(run.genesis, load_record, evidence.round - 1)
    if position is None:
        raise ProtocolError("evidence about a round that this peer has not reached")
    # A run remembers all rules that it was ever put under, and a proof may bring any number of its own.
    temporary_run = Run(run.genesis.charter)
    return _prove_forgery(temporary_run, position, evidence.proof)


def _prove_forgery(run: Run, position: ChainPosition, proof: ForgedMeanProof | UnsignedResultProof) -> ProvenForgery:
    if isinstance(proof, ForgedMeanProof):
        return _examine_forged_mean(run, position, proof)
    return _examine_unsigned_result(run, position, proof)


def _position_before(run: Run, evidence: Evidence) -> ChainPosition:
    records = {round_of(record): record for record in evidence.earlier_records}
    position = stored_position(run, records.get, evidence.round - 1)
    if position is None:
        raise ProtocolError(f"the records before round {evidence.round} are missing or damaged")
    return position


def _examine_forged_mean(run: Run, position: ChainPosition, proof: ForgedMeanProof) -> ProvenForgery:
    round_number = position.round + 1
    try:
        rules = apply_record_documents(position.rules, proof.documents, round_number)
    except CharterError as error:
        raise ProtocolError(str(error)) from None
    # The owner has signed the roster's digest, and the roster names its rules, so neither can have been exchanged.
    run = run.under(rules).of_round(round_number)
    roster = read_roster(proof.roster, run, position.state_digest)
    statement = read_statement(proof.statement, run.id)
    owner = proof.statement.author
    is_of_roster = (statement.roster, roster.round) == (roster.digest, round_number) and owner in roster.index
    if not is_of_roster or not 0 <= statement.chunk < run.grid.chunks or not run.verifies_means:
        raise ProtocolError("the owner's statement is not about a verified mean of this roster")
    if chunk_digest(proof.input_list) != statement.inputs:
        raise ProtocolError("the list of inputs is not the one that the owner has signed")

    fault, verified = _find_fault(run, roster, roster.index[owner], statement, proof)
    if not fault:
        raise ProtocolError("the mean follows from its inputs")
    detail = (
        f"Proven: {_name_peer(roster, owner)} signed a mean for chunk {statement.chunk} in attempt "
        f"{roster.ballot.attempt}, and that mean {fault}. Faulty memory or a faulty processor has this effect too."
    )
    finding = Finding(f"…{owner[-8:]} has forged a mean in round {round_number}", (owner,), (), (detail,))
    return ProvenForgery(
        finding=finding,
        culprit=owner,
        roster=roster,
        subject=b"" if statement.is_sum else statement.digest,
        fewest_members=verified.fewest_members(roster),
        shows_updates=bool(verified.inputs) and run.secure is None,
    )


def _find_fault(
    run: Run, roster: Roster, owner: int, statement: wire.MeanMade, proof: ForgedMeanProof
) -> tuple[str, VerifiedList]:
    """Return what is wrong with a mean, if anything, and its list of inputs, which is empty if that is the fault."""
    scheme = summing_scheme(run)
    try:
        verified = scheme.verify_list(proof.input_list, roster, statement.chunk, owner)
    except ProtocolError as error:
        return f"lists {error}", VerifiedList()

    recomputation = scheme.create_recomputation(roster, proof.ranges)
    inputs = MeanInputs(proof.input_list, verified, dict(zip(verified.digests, proof.data, strict=False)))
    try:
        return recomputation.find_fault(statement, inputs), verified
    except UnverifiableError as error:
        raise ProtocolError(str(error)) from None


def _examine_unsigned_result(run: Run, position: ChainPosition, proof: UnsignedResultProof) -> ProvenForgery:
    value = wire.decode(proof.value, Value)
    if value.round != position.round + 1:
        raise ProtocolError("the value is of another round")
    run = run.under(rules_after(position.rules, value)).of_round(value.round)
    roster = read_roster(value.roster, run, position.state_digest)
    if len(value.chunk_digests) != run.grid.chunks:
        raise ProtocolError("the value has the wrong number of chunks")

    shown = read_owner_statements(proof.answer, run, roster, value_digest(proof.value))
    fault = find_unsigned_result(shown, run, value, roster)
    if not fault:
        raise ProtocolError("an owner has signed each of the results")
    leader = roster.ballot.leader
    detail = f"Proven: {_name_peer(roster, leader)} led attempt {roster.ballot.attempt}, and its proposed {fault}."
    finding = Finding(f"…{leader[-8:]} has proposed a forged result in round {value.round}", (leader,), (), (detail,))
    return ProvenForgery(finding, leader, roster, value_digest(proof.value))


def _name_peer(roster: Roster, peer: PeerId) -> str:
    if peer not in roster.index:
        return peer
    return f"{peer} (of {roster.participants[roster.index[peer]].member})"
