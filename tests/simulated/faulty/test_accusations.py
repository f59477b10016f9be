"""Tests that a faulty voter can neither get an honest owner named, nor read more updates than its sample.

An *accusation* carries only an owner's signed statement about a mean. Each voter that gets one asks the accuser for the
mean's *inputs*, which are chunks of single updates, and judges for itself.
"""

import asyncio
from collections import Counter
from contextlib import closing, suppress
from typing import Any

import msgspec
import pytest

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.reduce import sampling
from swarm.reduce.kept_inputs import MeanInputs
from swarm.round import service
from swarm.round.checking.convictions import _MAX_ACCUSATIONS
from swarm.round.context import Context
from tests.simulated.faulty.scenario import (
    MIN_ROUNDS,
    PLAIN,
    SERVER,
    TWO_REGIONS,
    Layout,
    Scenario,
    running_scenario,
)
from tests.simulated.swarm_helpers import id_of, in_virtual_time, number_of, round_context, run_more_rounds

FLOOD = 20


def last_statements(scenario: Scenario, owner: int) -> list[wire.Sealed]:
    """Return an owner's signed statements about its results, as the faulty peer has received them in the last round."""
    reduction = scenario.faulty_ctx.aggregator.reduction
    assert reduction is not None
    statements = (reduction.results[chunk].made for chunk in range(scenario.layout.chunks))
    return [signed for signed in statements if signed is not None and signed.author == id_of(owner)]


def inputs_of(scenario: Scenario, signed: wire.Sealed) -> MeanInputs:
    """Return the true inputs of a mean from its owner's memory, as a voter has them after checking that mean."""
    statement = wire.decode(signed.payload, wire.MeanMade)
    attempt = round_context(scenario.sim, number_of(scenario.sim, signed.author)).verifier.attempt
    assert attempt is not None
    inputs = attempt.kept.of_mean(statement.chunk, statement.inputs)
    assert inputs is not None
    return inputs


async def accuse(scenario: Scenario, signed: wire.Sealed, encoded_list: bytes, data: list[bytes]) -> Counter[PeerId]:
    """Flood the honest voters with an accusation, and show them these inputs. Return how often each one has asked."""
    requests = Counter[PeerId]()
    input_list = wire.decode(signed.payload, wire.MeanMade).inputs

    def is_about_accusation(ctx: Context, _stream: Any, request: wire.GetInputs) -> bool:
        return scenario.is_faulty(ctx) and request.input_list == input_list

    async def show(_honest: Any, ctx: Context, stream: Any, _request: wire.GetInputs) -> None:
        requests[stream.remote] += 1
        await stream.send(wire.InputListIs(encoded_list))
        if scenario.is_near(number_of(scenario.sim, stream.remote)):
            region = ctx.peer.passport.signed().payload.region
            permit = ctx.peer.gate.check_inputs(
                members=1, recipient=stream.remote, recipient_region=region, round_number=1
            )
            for values in data:
                await stream.send(wire.InputData(memoryview(values)), permit)

    scenario.override(service, "serve_inputs", is_about_accusation, show)
    await scenario.faulty_ctx.peer.push([id_of(number) for number in scenario.honest] * FLOOD, wire.Accuse(signed))
    return requests


async def fetch_inputs(scenario: Scenario, signed: wire.Sealed) -> list[wire.Frame]:
    """Let the faulty peer ask the owner of a mean for its inputs, and return the frames of the answer."""
    statement = wire.decode(signed.payload, wire.MeanMade)
    request = wire.GetInputs(statement.roster, statement.chunk, statement.inputs, held=())
    expected = wire.InputListIs | wire.InputData | wire.Refusal
    frames: list[wire.Frame] = []
    stream = await scenario.faulty_ctx.peer.caller.open_bulk(signed.author, request, 1.0)
    with closing(stream), suppress(StreamLostError):
        while True:
            frames.append(await stream.receive(expected, wire.MAX_CONTROL_BYTES))
    return frames


def has_parts(frames: list[wire.Frame]) -> bool:
    return any(isinstance(frame, wire.InputData) for frame in frames)


@in_virtual_time
async def test_false_forged_and_replayed_accusations_name_nobody_and_cost_a_few_requests() -> None:
    """Each round brings a flood of another kind. The last one is about a roster that the voters have forgotten."""
    async with running_scenario(PLAIN) as scenario:
        victim = 0
        request_counts: list[Counter[PeerId]] = []

        async def accuse_in_every_way() -> None:
            for way in ("altered statement", "true inputs", "altered part", "altered list"):
                signed = last_statements(scenario, victim)[0]
                inputs = inputs_of(scenario, signed)
                encoded_list = inputs.encoded_list
                data = [bytes(inputs.data[digest]) for digest in inputs.verified.digests]
                if way == "altered statement":
                    # This flood fails at the signature, so only its age can stop a replay of the true statement.
                    replayed = (signed, encoded_list, data)
                    signed = msgspec.structs.replace(signed, payload=wire.with_fields(signed.payload, digest=bytes(32)))
                elif way == "altered part":
                    data[0] = data[1]  # a swap of equally weighted parts would not change the mean
                elif way == "altered list":
                    encoded_list = wire.with_fields(encoded_list, scale=0.5)
                request_counts.append(await accuse(scenario, signed, encoded_list, data))
                await run_more_rounds(scenario.sim, 1)
            request_counts.append(await accuse(scenario, *replayed))

        outcome = await scenario.observe(accuse_in_every_way(), rounds=5)

    outcome.assert_unharmed()
    assert outcome.has_accusation("a false accusation: the mean follows from its inputs")
    assert outcome.has_accusation("accusations about one attempt")
    assert outcome.has_accusation("MeanMade with a signature that is not its author's")
    most_requests = [max(requests.values(), default=0) for requests in request_counts]
    assert most_requests == [0, _MAX_ACCUSATIONS, _MAX_ACCUSATIONS, _MAX_ACCUSATIONS, 0]


@in_virtual_time
async def test_one_member_cannot_get_an_owner_named_in_another_region_nor_read_that_regions_parts() -> None:
    async with running_scenario(Layout(countries=TWO_REGIONS)) as scenario:
        near = [signed for number in scenario.honest[:2] for signed in last_statements(scenario, number)]
        far = [signed for number in scenario.honest[2:] for signed in last_statements(scenario, number)]
        inputs = inputs_of(scenario, near[0])
        data = [bytes(inputs.data[digest]) for digest in inputs.verified.digests]

        answer = await fetch_inputs(scenario, far[0])
        requests = await accuse(scenario, near[0], inputs.encoded_list, data)
        outcome = await scenario.observe(rounds=1)

    assert [type(frame) for frame in answer] == [wire.InputListIs]
    assert requests.keys() == {id_of(number) for number in scenario.honest}
    assert not outcome.false_accusations


@in_virtual_time
async def test_a_voter_that_asks_for_every_part_gets_only_a_few_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampling, "MIN_SAMPLE_BYTES", 0)  # as if the model were large
    async with running_scenario(Layout(chunks=32)) as scenario:
        statements = last_statements(scenario, owner=0)
        answers = await asyncio.gather(*(fetch_inputs(scenario, signed) for signed in statements * 8))
        outcome = await scenario.observe(rounds=1)

    shown = Counter(signed for signed, frames in zip(statements * 8, answers, strict=True) if has_parts(frames))
    assert len(statements) == 8
    assert 0 < len(shown) <= 4
    assert max(shown.values()) <= 4
    assert outcome.has_accusation("more requests for the inputs of means than a voter's sample has")
    assert outcome.rounds == 1
    assert not outcome.false_accusations


@in_virtual_time
async def test_a_volunteer_can_neither_read_parts_nor_accuse() -> None:
    async with running_scenario(Layout("open", open_peers=3)) as scenario:
        signed = last_statements(scenario, SERVER)[0]
        answer = await fetch_inputs(scenario, signed)
        requests = await accuse(scenario, signed, b"", [])
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert not answer
    assert not requests
    assert outcome.has_accusation("a request for the inputs of a mean, from a peer that does not check")
    assert outcome.has_accusation("an accusation from a peer that does not check")
