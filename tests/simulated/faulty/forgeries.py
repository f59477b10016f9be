"""Makes the faulty peer of a `Scenario` forge means, and decides what the honest voters happen to check."""

import asyncio
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.owner import Owner
from swarm.reduce.sampling import Sampling
from swarm.reduce.secure.parts import MaskedParts
from swarm.round import service
from swarm.round.checking.convictions import Convictions
from swarm.round.checking.sample_check import RosterMeans
from swarm.round.checking.verification import Verifier
from swarm.round.context import Context
from tests.charters import CHUNK_ELEMENTS
from tests.simulated.faulty.scenario import Scenario
from tests.simulated.swarm_helpers import id_of, ids_of

SUBTLE_FACTOR = 1.02
"""A mean times this keeps its direction and its limits, so only recomputing it shows the forgery."""


def is_faulty_owner(scenario: Scenario, owner: Owner) -> bool:
    return owner._attempt.roster.peers[owner._attempt.index] == scenario.faulty_id


def forge_subtly(scenario: Scenario, *, is_sum: bool = False) -> dict[bytes, tuple[int, int]]:
    """Let the faulty owner lengthen one of its results a little in each attempt, or with `is_sum`, one of its sums.

    Returns:
        The round and the chunk of each forgery, by its roster's digest. This grows while the swarm runs.
    """
    forged: dict[bytes, tuple[int, int]] = {}

    def is_due(owner: Owner, chunk: int, *_: Any) -> bool:
        is_first = owner._attempt.roster.digest not in forged
        return is_faulty_owner(scenario, owner) and is_first and owner._is_root_owner(chunk) != is_sum

    def lengthen(honest: Any, owner: Owner, chunk: int, closed: ClosedSum, codec: Any) -> Any:
        roster = owner._attempt.roster
        forged[roster.digest] = (roster.round, chunk)
        closed.values_n[:] *= np.float32(SUBTLE_FACTOR)
        return honest(owner, chunk, closed, codec)

    scenario.override(Owner, "_encode", is_due, lengthen)
    skip_own_checks(scenario)
    return forged


def skip_own_checks(scenario: Scenario) -> None:
    """Let the faulty peer support any value and ignore accusations, because its honest code would convict itself."""
    verifier = scenario.faulty_ctx.verifier

    async def do_nothing(*_: Any) -> None:
        return None

    for name in ("verify", "check_before_adopting"):
        scenario.override(Verifier, name, lambda checker, *_: checker is verifier, do_nothing)
    scenario.override(Verifier, "check_sample", lambda checker, _: checker is verifier, lambda *_: None)
    scenario.override(Convictions, "judge", lambda judge, *_: judge is verifier.convictions, do_nothing)


def hide_inputs(scenario: Scenario, is_hidden: Callable[[PeerId, wire.GetInputs], bool]) -> None:
    """Let the faulty owner refuse those requests for inputs that `is_hidden` selects, given who asks and for what."""

    def is_refused(ctx: Context, stream: Any, request: wire.GetInputs) -> bool:
        return scenario.is_faulty(ctx) and is_hidden(stream.remote, request)

    async def refuse(_honest: Any, _ctx: Context, stream: Any, _request: wire.GetInputs) -> None:
        await stream.send(wire.Refusal("not_kept", "it has lost them"))

    scenario.override(service, "serve_inputs", is_refused, refuse)


def sample_nothing(scenario: Scenario, numbers: Collection[int]) -> None:
    """Give these voters empty samples. The samples of a real model miss most forgeries, but a tiny one's miss none."""
    peers = ids_of(numbers)

    def is_unlucky(sampling: Sampling, checker: int, _secret: bytes) -> bool:
        return sampling._roster.peers[checker] in peers

    scenario.override(Sampling, "draw", is_unlucky, lambda *_: frozenset())


def check_slowly(scenario: Scenario, number: int) -> None:
    """Delay a voter's checks of the faulty owner's means, so that the others decide before it has found anything."""
    peer = id_of(number)

    def is_slow(means: RosterMeans, signed: Any, *_: Any) -> bool:
        return means.caller.peer_id == peer and signed.author == scenario.faulty_id

    async def examine_later(honest: Any, *arguments: Any) -> Any:
        await asyncio.sleep(2.0)
        return await honest(*arguments)

    scenario.override(RosterMeans, "examine", is_slow, examine_later)


def shift_masked_codes(scenario: Scenario, offset: int) -> None:
    """Let the faulty peer shift each of its masked bytes by `offset` against the honest direction."""
    shift_N = (-offset * np.sign(scenario.direction_N)).astype(np.int32).astype(np.uint8)
    shift_by_chunk = shift_N.reshape(-1, CHUNK_ELEMENTS)

    def is_faulty(parts: MaskedParts, _chunk: int) -> bool:
        return parts.driver.roster.peers[parts.driver.index] == scenario.faulty_ctx.me

    def mask_wrongly(honest: Any, parts: MaskedParts, chunk: int) -> Any:
        return honest(parts, chunk) + shift_by_chunk[chunk]

    scenario.override(MaskedParts, "masked", is_faulty, mask_wrongly)
