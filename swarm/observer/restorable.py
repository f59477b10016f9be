"""Asks a run's peers which past states they can restore, and describes those by the verified records."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from swarm.chain.held_out import loss_near
from swarm.chain.position import kept_digest
from swarm.chain.records import Record, Value
from swarm.chain.roster import Roster, read_roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.observer.entrance import ASK_LIMIT_S
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.storage.tokens import TokensOnRecord
from swarm.vector.digest import root_of_state

_MOST_OFFERS = 100_000
_PASSES = 4
"""A peer reads and hashes a checkpoint and the results after it, and may meet a damaged one first."""


@dataclass(frozen=True)
class Past:
    """A state of the verified chain that can be restored."""

    round: int
    holder: PeerId
    age_s: float | None
    """By the holder's files; None if it does not know."""


@dataclass(frozen=True)
class Figures:
    """The tokens and the held-out loss of a state, by the records."""

    tokens: int
    held_out: float | None
    held_out_round: int | None
    """The nearest round whose loss was measured."""


def restore_limit_s(run: Run) -> float:
    """The longest time in which a peer restores one state."""
    return 3 * ASK_LIMIT_S + (_PASSES + run.kept_rounds / run.fragments.count) * run.pass_s


async def past_states(
    run: Run,
    caller: Caller,
    chain: VisitorChain,
    holders: Sequence[PeerId],
    say: Callable[[str], None],
    *,
    newest_until: int | None = None,
) -> list[Past]:
    """The states before the chain's end, oldest first. Each has the first of `holders` that offers it.

    With `newest_until`, each holder is asked only for its newest state up to that round. That spares it much reading.
    """
    last = chain.end.round - 1 if newest_until is None else min(newest_until, chain.end.round - 1)
    if last < 0 or not holders:
        return []

    async def ask(holder: PeerId) -> list[Past]:
        found: list[Past] = []
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await caller.open(holder, wire.GetRestorable(last), ASK_LIMIT_S)
            try:
                below = last + 1
                for _ in range(_MOST_OFFERS if newest_until is None else 1):
                    async with asyncio.timeout(restore_limit_s(run)):
                        offer = await stream.receive(wire.Restorable | wire.Missing, wire.MAX_REQUEST_BYTES)
                    if isinstance(offer, wire.Missing) or not 0 <= offer.round < below:
                        break
                    below = offer.round
                    say(f"peers check their checkpoints against the records: round {below}")
                    if offer.record == kept_digest(chain.record, below):
                        is_age = offer.age_s is not None and 0 <= offer.age_s < wire.MAX_ROUND
                        found.append(Past(below, holder, offer.age_s if is_age else None))
            finally:
                stream.close()
        return found

    say("peers check their checkpoints against the records")
    answers = await asyncio.gather(*map(ask, holders))
    by_round = {past.round: past for found in reversed(answers) for past in found}
    if 0 not in by_round and await _has_state_zero(run, caller, chain):
        by_round[0] = Past(0, holders[0], None)
    return [by_round[number] for number in sorted(by_round)]


async def _has_state_zero(run: Run, caller: Caller, chain: VisitorChain) -> bool:
    """Whether a bootstrap node that does not vote shows state 0. Any voter can fetch it there."""
    limit_s = restore_limit_s(run)
    for node in (peer for peer, status in chain.donors.items() if status.phase == BOOTSTRAP):
        shown = await caller.try_ask(node, wire.GetState(0, ()), wire.StateIs, wire.MAX_CONTROL_BYTES, limit_s)
        if shown is not None and shown.leaves and root_of_state(shown.leaves).hex() == run.charter.model.state_digest:
            return True
    return False


def figures(run: Run, chain: VisitorChain, rounds: Sequence[int]) -> dict[int, Figures]:
    tokens, found = TokensOnRecord(run.genesis.charter, chain.record), dict[int, Figures]()

    def roster_of(number: int) -> Roster | None:
        if (record := chain.record(number)) is None:
            return None
        value = wire.decode(wire.decode(record, Record).value, Value)
        return read_roster(value.roster, run.under(chain.position(number).rules), value.base_digest)

    for number in sorted(rounds):  # upwards, so that each record is counted once
        measured, loss = loss_near(roster_of, number) or (None, None)
        found[number] = Figures(tokens.at(number, kept_digest(chain.record, number) or b""), loss, measured)
    return found
