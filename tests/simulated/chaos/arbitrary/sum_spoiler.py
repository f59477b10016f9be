"""Makes the faulty nodes lie in secure sums, with frames that are well-formed and correctly signed.

Random alterations (`mutations.py`) mostly yield frames that are refused at once, so their sender merely drops out.
"""

import random
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import numpy as np
from msgspec.structs import replace

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.secure.driver import SecureSumDriver, Statement
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.sums import MaskedLane
from swarm.round.outcome import Offer
from swarm.round.schemes.aggregation import Aggregator
from swarm.vector.masks import KEY_BYTES, SEED_BYTES
from swarm.vector.secure_codes import Codes
from tests.simulated.chaos.arbitrary.moods import SumLie
from tests.simulated.chaos.arbitrary.tampering import Tamperer


class SumSpoiler:
    """Tells the `SumLie`s of the current mood. `members` are the names of the honest members."""

    def __init__(self, tamperer: Tamperer, members: Sequence[str], rng: random.Random) -> None:
        self._tamperer = tamperer
        self._members = members
        self._random = rng
        self._honest_key = bytes(KEY_BYTES)
        """The mask key that an honest peer has announced last."""

    @contextmanager
    def corrupting_nodes(self) -> Generator[None]:
        with (
            _intercepting(MaskedParts, "masked", self._mask),
            _intercepting(MaskedLane, "_send_statement", self._send_statement),
            _intercepting(Aggregator, "announce_update", self._announce_update),
            _intercepting(Aggregator, "member_to_leave_out", self._member_to_leave_out),
        ):
            yield

    def _tells(self, peer: PeerId, lie: SumLie) -> bool:
        return peer in self._tamperer.keys and lie in self._tamperer.mood.sum_lies

    def _mask(self, parts: MaskedParts, honest: Callable[..., Codes], chunk: int) -> Codes:
        masked_n = honest(parts, chunk)
        if not self._tells(_peer_of(parts.driver), SumLie.WRONG_MASKS):
            return masked_n
        # A chunk that is sent again is wrong in another way.
        max_error = self._tamperer.mood.max_mask_error
        self._tamperer.count("parts with wrong masks", f"by up to {max_error}")
        errors_n = np.random.default_rng(self._random.getrandbits(32)).integers(max_error + 1, size=masked_n.size)
        return masked_n + errors_n.astype(masked_n.dtype)

    def _announce_update(
        self,
        aggregator: Aggregator,
        honest: Callable[..., tuple[bool, bytes]],
        ballot: wire.Ballot,
        offer: Offer | None,
    ) -> tuple[bool, bytes]:
        contributes, key = honest(aggregator, ballot, offer)
        peer = aggregator._peer.me
        if key and peer not in self._tamperer.keys:
            self._honest_key = key
        if not key or not self._tells(peer, SumLie.BAD_KEYS):
            return contributes, key
        keys = {"zero": bytes(KEY_BYTES), "copied": self._honest_key, "random": self._random.randbytes(KEY_BYTES)}
        kind = self._random.choice(list(keys))
        self._tamperer.count("bad mask keys", kind)
        return contributes, keys[kind]

    def _member_to_leave_out(self, aggregator: Aggregator, honest: Callable[..., str]) -> str:
        member = honest(aggregator)
        if self._tells(aggregator._peer.me, SumLie.FALSE_WISHES):
            member = self._random.choice(self._members)
            self._tamperer.count("false wishes to leave a member out", member)
        return member

    async def _send_statement(
        self, lane: MaskedLane, honest: Callable[..., Awaitable[None]], statement: Statement
    ) -> None:
        driver = lane._driver
        peer = _peer_of(driver)
        mood = self._tamperer.mood
        is_victim = driver.roster.peers[lane._remote_index] in mood.sum_victims
        if not is_victim or not isinstance(statement, mood.spoilt_statements):
            await honest(lane, statement)
        elif self._tells(peer, SumLie.EQUIVOCATE):
            self._tamperer.count("statements of sums falsified", type(statement).__name__)
            await honest(lane, self._falsify(driver, statement))
        elif self._tells(peer, SumLie.WITHHOLD):
            self._tamperer.count("statements of sums withheld", type(statement).__name__)
        else:
            await honest(lane, statement)

    def _falsify(self, driver: SecureSumDriver, statement: Statement) -> Statement:
        """Return a plausible statement of the same kind, which differs from one recipient to the next."""
        rng = self._random
        others = sorted(driver.masking_group - {driver.index})
        framed = tuple(rng.sample(others, min(1, len(others))))
        match statement:
            case wire.PartsReport():
                return replace(statement, **{rng.choice(("lost", "lost", "missing")): framed})
            case wire.PeersMissing():
                return replace(statement, missing=framed, is_final=rng.random() < 0.7)
            case wire.AllKeptIs(signed) if signed.author == _peer_of(driver):
                return wire.AllKeptIs(driver.seal(replace(wire.unseal(signed, wire.AllKept), missing=framed)))
            case wire.SelfMaskIs(signed) if signed.author == _peer_of(driver):
                self_mask = replace(wire.unseal(signed, wire.SelfMask), seed=rng.randbytes(SEED_BYTES))
                return wire.SelfMaskIs(driver.seal(self_mask))
            case _:
                return statement  # an honest peer has signed it


def _peer_of(driver: SecureSumDriver) -> PeerId:
    return driver.roster.peers[driver.index]


def _intercepting(owner: type, name: str, replacement: Callable[..., Any]) -> Any:
    """Return a patch after which a method calls `replacement` with its object, the honest method and its arguments."""
    honest = getattr(owner, name)
    return patch.object(owner, name, lambda instance, *arguments: replacement(instance, honest, *arguments))
