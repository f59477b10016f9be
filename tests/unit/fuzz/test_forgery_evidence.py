"""Altered lists of inputs and altered evidence of forgeries: each is refused cleanly, or still names the real forger.

An owner signs a *list* of the inputs of each mean. A *forged mean* is proved by that list and those inputs, and an
*unsigned result* by a leader's value and its signed answer about who has made the value's results.
"""

from functools import cache
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.chain.fault_proofs import ForgedMeanProof, Proof, UnsignedResultProof, encode_evidence
from swarm.chain.records import Value, value_digest
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round.checking.examination import examine_evidence
from swarm.vector.digest import chunk_digest
from swarm.versioning import serialization
from tests.long import example_count
from tests.simulation import peer_identity
from tests.unit.chain.samples import STRANGER
from tests.unit.fuzz.frame_strategies import instances_of
from tests.unit.reduce.awkward_updates import usual_updates
from tests.unit.reduce.verified_rounds import HandSwarm, Setup, make_run
from tests.unit.round.hand_reduction import make_decided

IDENTITIES = {peer_identity(number).peer_id: peer_identity(number) for number in range(4)}
PLAIN = Setup()
MASKED = Setup(is_masked=True)
ONE_BYTE = Setup(is_masked=True, group_size=16)
PLAIN_AND_MASKED = pytest.mark.parametrize("setup", [PLAIN, MASKED, ONE_BYTE], ids=["plain", "masked", "one byte"])
with_150_examples = settings(max_examples=example_count(150))


class FirstRound:
    """An honest first round, with the proofs that somebody could make up about it."""

    def __init__(self, setup: Setup) -> None:
        swarm = HandSwarm(setup)
        updates = usual_updates(np.random.default_rng(0), len(swarm.peers), swarm.run.grid.elements)
        self.hand_round = run_virtual(swarm.reduce(list(updates)))
        self.run = swarm.run
        self.roster = self.hand_round.roster
        self.mean = self.hand_round.means[0]
        self.owner = self.mean.signed.author
        self.leader = self.roster.ballot.leader

    def about_mean(self, **changes: Any) -> ForgedMeanProof:
        """Return the proof about the first mean, whose owner has signed these changes to its true statement."""
        inputs = self.mean.inputs
        assert self.roster.envelope is not None
        return ForgedMeanProof(
            roster=self.roster.envelope,
            documents=(),
            statement=wire.seal(IDENTITIES[self.owner], replace(self.mean.statement, **changes)),
            input_list=inputs.encoded_list,
            data=tuple(bytes(inputs.data[digest]) for digest in inputs.verified.digests),
            ranges=self.hand_round.recomputation.packed_ranges,
        )

    def about_value(self, *, is_forged: bool) -> UnsignedResultProof:
        """Return the proof about the leader's value, whose first two results may have changed places."""
        value: Value = make_decided(self.hand_round.results, self.roster).value
        first, second, *others = value.chunk_digests
        digests = (second, first, *others) if is_forged else value.chunk_digests
        encoded = wire.encode(replace(value, run_id=self.run.id, roster=self.roster.envelope, chunk_digests=digests))
        answer = wire.OwnerStatements(self.run.id, value_digest(encoded), (0,), (self.mean.signed,))
        return UnsignedResultProof(encoded, wire.seal(IDENTITIES[self.leader], answer))

    def file(self, proof: Proof, round_number: int = 1) -> bytes:
        return wire.with_fields(encode_evidence(self.run, lambda _: None, 1, proof), round=round_number)

    def culprits(self, data: bytes) -> set[str]:
        """Return the peers that a file names, or none if it is refused."""
        try:
            finding = examine_evidence(self.run, data).finding
        except ProtocolError:
            return set()
        return {*finding.culprits, *finding.suspects}


first_round = cache(FirstRound)


def damage(data: bytes, draw: st.DataObject) -> bytes:
    """Return bytes in which a short stretch is replaced by arbitrary ones."""
    start = draw.draw(st.integers(0, len(data)))
    patch = draw.draw(st.binary(max_size=3))
    removed = draw.draw(st.sampled_from((len(patch), len(patch), 0, len(data))))
    return data[:start] + patch + data[start + removed :]


def mutate(valid: Any, draw: st.DataObject) -> Any:
    """Return a struct in which one field is damaged, shortened or arbitrary."""
    name = draw.draw(st.sampled_from(valid.__struct_fields__))
    old = getattr(valid, name)
    if isinstance(old, bytes):
        new = damage(old, draw)
    elif isinstance(old, wire.Sealed):
        new = mutate(old, draw)
    elif isinstance(old, tuple) and old:
        new = tuple(draw.draw(st.lists(st.sampled_from(old), max_size=len(old) + 1)))
    elif isinstance(old, float):
        new = draw.draw(st.floats() | st.floats(0, 1))
    else:
        new = getattr(draw.draw(instances_of(type(valid))), name)
    return replace(valid, **{name: new})


@PLAIN_AND_MASKED
def test_true_evidence_names_the_forger_and_the_same_about_honest_peers_is_refused(setup: Setup) -> None:
    sample = first_round(setup)

    assert sample.culprits(sample.file(sample.about_mean(digest=bytes(32)))) == {sample.owner}
    assert sample.culprits(sample.file(sample.about_value(is_forged=True))) == {sample.leader}
    with pytest.raises(ProtocolError, match="the mean follows from its inputs"):
        examine_evidence(sample.run, sample.file(sample.about_mean()))
    with pytest.raises(ProtocolError, match="an owner has signed each of the results"):
        examine_evidence(sample.run, sample.file(sample.about_value(is_forged=False)))


def test_evidence_cannot_be_replayed_in_another_round_or_run_nor_signed_by_the_accuser() -> None:
    sample = first_round(PLAIN)
    other_run = make_run(Setup(codec="int4"))
    forged_mean = sample.about_mean(digest=bytes(32))
    forged_value = sample.about_value(is_forged=True)

    for proof in (forged_mean, forged_value):
        assert not sample.culprits(sample.file(proof, round_number=2))
        for data in (sample.file(proof), wire.with_fields(sample.file(proof), run_id=other_run.id)):
            with pytest.raises(ProtocolError):
                examine_evidence(other_run, data)

    answer = wire.decode(forged_value.answer.payload, wire.OwnerStatements)
    statement = wire.decode(forged_mean.statement.payload, wire.MeanMade)
    assert not sample.culprits(sample.file(replace(forged_value, answer=wire.seal(peer_identity(1), answer))))
    assert not sample.culprits(sample.file(replace(forged_mean, statement=wire.seal(STRANGER, statement))))


def test_other_ranges_do_not_turn_an_honest_secure_sum_into_a_forgery() -> None:
    sample = first_round(MASKED)
    proof = sample.about_mean()
    other_ranges = bytes([proof.ranges[0] ^ 0x10]) + proof.ranges[1:]

    with pytest.raises(ProtocolError, match="another secure sum"):
        examine_evidence(sample.run, sample.file(replace(proof, ranges=other_ranges)))


@PLAIN_AND_MASKED
@with_150_examples
@given(draw=st.data())
def test_no_change_to_the_evidence_names_an_honest_peer(setup: Setup, draw: st.DataObject) -> None:
    sample = first_round(setup)
    honest_proof = draw.draw(st.sampled_from((sample.about_mean(), sample.about_value(is_forged=False))))

    assert not sample.culprits(sample.file(mutate(honest_proof, draw)))
    assert not sample.culprits(damage(sample.file(honest_proof), draw))


@PLAIN_AND_MASKED
@with_150_examples
@given(draw=st.data())
def test_whatever_an_owner_lists_or_states_names_only_that_owner(setup: Setup, draw: st.DataObject) -> None:
    sample = first_round(setup)
    listed = wire.decode(sample.mean.inputs.encoded_list, wire.InputList)
    with_other_input = replace(listed, inputs=(mutate(listed.inputs[0], draw), *listed.inputs[1:]))
    encoded_lists = [serialization.to_msgpack(other) for other in (mutate(listed, draw), with_other_input)]

    for encoded in (*encoded_lists, damage(sample.mean.inputs.encoded_list, draw)):
        proof = replace(sample.about_mean(inputs=chunk_digest(encoded)), input_list=encoded)
        assert sample.culprits(sample.file(proof)) <= {sample.owner}

    signed = wire.seal(IDENTITIES[sample.owner], mutate(sample.mean.statement, draw))
    assert sample.culprits(sample.file(replace(sample.about_mean(), statement=signed))) <= {sample.owner}


@with_150_examples
@given(draw=st.data())
def test_whatever_a_leader_proposes_or_answers_names_only_that_leader(draw: st.DataObject) -> None:
    sample = first_round(PLAIN)
    proof = sample.about_value(is_forged=False)
    answer = wire.decode(proof.answer.payload, wire.OwnerStatements)
    other_value = wire.encode(mutate(wire.decode(proof.value, Value), draw))

    for value, other_answer in (
        (proof.value, mutate(answer, draw)),
        (other_value, replace(answer, value_digest=value_digest(other_value))),
    ):
        other_proof = UnsignedResultProof(value, wire.seal(IDENTITIES[sample.leader], other_answer))
        assert sample.culprits(sample.file(other_proof)) <= {sample.leader}
