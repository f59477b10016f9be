"""Runs the faulty peers of a schedule, as real nodes whose streams pass through `tampering.py`.

Nothing makes a peer equivocate as thoroughly as running it twice. So a faulty peer may have two *twins*: nodes with the
same key, but with their own disks and updates, each of which is seen by a changing part of the swarm (Bano et al.,
"Twins: BFT Systems Made Robust", 2021).

A node notices if its roster or value is altered on the way, and then abandons it. So some alterations are made inside
the node instead, which then does its best to have them committed.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, get_args
from unittest.mock import patch

from benchmarks.memory_network import MemoryDHTView, MemoryTransport, StreamEnd
from swarm.chain.records import value_digest
from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamHandler, StreamLostError
from swarm.round.attempts.lead import Leader
from swarm.round.attempts.shared_steps import Candidate
from swarm.round.context import Context
from swarm.round.local_peer import LocalPeer
from swarm.round.votes.acceptor import AcceptorState
from tests.faulty_owner import OwnerFault, faulty_owners
from tests.simulated.chaos.arbitrary.documents import DocumentForger
from tests.simulated.chaos.arbitrary.moods import Action, Lie, Mood
from tests.simulated.chaos.arbitrary.mutations import Mutator, decode_any
from tests.simulated.chaos.arbitrary.sum_spoiler import SumSpoiler
from tests.simulated.chaos.arbitrary.tampering import TamperedStream, Tamperer, describe_change
from tests.simulated.chaos.schedules.plan import Faults
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.swarm_helpers import id_of
from tests.simulation import SimPeer, Simulation, peer_identity

_REQUEST_TYPES = get_args(wire.Request)
_ROUND_REQUESTS = (wire.CallToAttempt, wire.GetStatus, wire.Accuse, wire.GetInputs, wire.Prepare, wire.AskEndorsement)
"""Requests that matter to a round, but are too rare in an honest one to be copied from it."""
_PESTER_EVERY_S = 0.3
_DOCUMENTS_EVERY_S = 1.5
_ANSWER_LIMIT_S = 2.0
_LIE_BY_STATEMENT = {wire.Join: Lie.ALTER_JOINS, wire.Roster: Lie.ALTER_ROSTERS}


class Twin(Simulation):
    """One node of a faulty peer. It is a simulation of its own, so that the swarm's has only honest peers."""

    def __init__(self, adversary: Adversary, number: int, index: int) -> None:
        swarm = adversary.swarm
        super().__init__(swarm.charter, seed=index)
        self.run_info = swarm.run_info
        self.training_s = swarm.training_s
        self.reseeds_restarted_trainers = True
        self._machine(number).starts = 100 * index  # so that twins make different updates
        self.ignoring_refusal.add(number)
        self._adversary = adversary
        self.number = number
        self.index = index
        self.handler: StreamHandler | None = None

    def transport_for(self, peer: SimPeer, *, dialable: bool) -> _TwinTransport:
        return _TwinTransport(self._adversary, self)

    def dht_for(self, peer: SimPeer) -> _TamperedDHT:
        return _TamperedDHT(self._adversary.swarm.dht.of(peer.id), self._adversary.tamperer)

    @property
    def is_running(self) -> bool:
        task = self.peers[self.number].task
        return task is not None and not task.done()

    def stop(self) -> None:
        self.handler = None
        self.kill(self.number)


class _TwinTransport(MemoryTransport):
    """A twin's access to the network, which reaches only the peers that see this twin."""

    def __init__(self, adversary: Adversary, twin: Twin) -> None:
        super().__init__(adversary.swarm.network, id_of(twin.number))
        self._adversary = adversary
        self._twin = twin

    async def open(self, peer: PeerId, *, is_bulk: bool = False) -> Any:
        if self._adversary.twin_seen_by(peer, self._twin.number) is not self._twin:
            raise StreamLostError(f"{peer} sees the other twin")
        return TamperedStream(await super().open(peer, is_bulk=is_bulk), self._adversary.tamperer, is_opener=True)

    async def serve(self, handler: StreamHandler) -> None:
        self._twin.handler = handler


class _TamperedDHT:
    """A faulty peer's view of the DHT. Its announcements may be altered or withheld."""

    def __init__(self, view: MemoryDHTView, tamperer: Tamperer) -> None:
        self._view = view
        self._tamperer = tamperer
        self.announcements = view.announcements
        self.sample = view.sample

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        tamperer = self._tamperer
        rule = tamperer.mood.rule_for(("announced",), None)
        if rule is not None and rule.action is not Action.ALTER:
            tamperer.count("announcements withheld", self._view.peer[-4:])
            return
        if rule is not None:
            announcement = wire.decode(wire.decode(sealed, wire.Sealed).payload, wire.Announcement)
            altered = tamperer.altered(announcement, rule.seed)
            if altered != announcement:
                tamperer.count("announcements altered", describe_change(announcement, altered))
                sealed = wire.encode_sealed(wire.seal(tamperer.keys[self._view.peer], altered))
        await self._view.announce(sealed, lifetime_s)


class Adversary:
    """All faulty peers of a swarm. They share their keys, their mood and everything that they have seen."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm
        rng = random.Random(f"adversary {swarm.plan.seed}")
        self._random = rng
        self._honest = [id_of(number) for number in swarm.honest]
        self._has_secure_sums = swarm.run_info.secure is not None
        keys = {id_of(number): peer_identity(number) for number in swarm.faulty}
        mutator = Mutator(keys, [*self._honest, *keys], self._plausible_ballots)
        mood = Mood(rng, self._honest, has_secure_sums=self._has_secure_sums)
        self.tamperer = Tamperer(mood, mutator, keys, rng, lambda deed: swarm.log(f"  ! {deed}"), swarm.errors)
        self._twins = {number: (Twin(self, number, 0), Twin(self, number, 1)) for number in swarm.faulty}
        self._see_second_twin: set[PeerId] = set()
        self._owner_fault = OwnerFault()
        members = enumerate(swarm.charter.members)
        honest_members = [member.name for number, member in members if number not in swarm.faulty]
        self._sum_spoiler = SumSpoiler(self.tamperer, honest_members, rng)

    def change_mood(self) -> None:
        """Draw new rules, and follow them from now on."""
        mood = Mood(self._random, self._honest, has_secure_sums=self._has_secure_sums)
        self.tamperer.mood = mood
        self._see_second_twin.clear()
        is_forging = Lie.FORGE_MEANS in mood.lies
        self._owner_fault.factors = dict.fromkeys(self.tamperer.keys, mood.mean_factor) if is_forging else {}
        self.swarm.log(f"mood: {mood}")

    def start(self) -> None:
        """Put the faulty peers on the network."""
        self.change_mood()
        network = self.swarm.network
        for number in self.swarm.faulty:
            network.transport(id_of(number), dialable=self.swarm.machines[number].is_dialable)
            network.handlers[id_of(number)] = partial(self._serve, number)
        self.tamperer.in_background(self._manage_twins())
        self.tamperer.in_background(self._keep_pestering())
        if Faults.DOCUMENTS in self.swarm.plan.faults:
            self.tamperer.in_background(self._keep_sending_documents(self.swarm.faulty[0]))

    def stop(self) -> None:
        self.tamperer.close()
        for number, twins in self._twins.items():
            self.swarm.network.kill(id_of(number))
            for twin in twins:
                twin.stop()

    def _has(self, lie: Lie) -> bool:
        return lie in self.tamperer.mood.lies

    # --- twins --------------------------------------------------------------------------------------------------------

    def twin_seen_by(self, peer: PeerId, number: int) -> Twin:
        first, second = self._twins[number]
        return second if peer in self._see_second_twin else first

    async def _manage_twins(self) -> None:
        """Keep the twins that the mood wants running, and divide the swarm between them anew every few seconds."""
        rng = self._random
        while True:
            for first, second in self._twins.values():
                await self._start_unless_running(first)
                if self._has(Lie.TWINS):
                    await self._start_unless_running(second)
                else:
                    second.stop()
            if self._has(Lie.TWINS):
                self._see_second_twin = set(rng.sample(self._honest, rng.randint(0, len(self._honest))))
                sides = sorted(peer[-4:] for peer in self._see_second_twin)
                self.tamperer.count("divisions of the swarm between twins", f"the second has {sides}")
            await asyncio.sleep(rng.uniform(0.3, 4.0))

    async def _start_unless_running(self, twin: Twin) -> None:
        if twin.is_running:
            return
        # A node may not survive its own lies, such as a join that announces an update which it does not have.
        for error in twin.errors:
            self.tamperer.count("crashes of its own nodes", repr(error))
        twin.errors.clear()
        twin.stop()
        number = twin.number
        await twin.start(
            number, dialable=self.swarm.machines[number].is_dialable, passport=self.swarm.passports[number]
        )

    async def _serve(self, number: int, raw: StreamEnd) -> None:
        handler = self.twin_seen_by(raw.remote, number).handler
        if handler is None:
            return
        stream = TamperedStream(raw, self.tamperer, is_opener=False)
        try:
            await handler(stream)
        except Exception as error:  # noqa: BLE001 - a faulty node may crash as it likes
            self.tamperer.count("crashes of its own nodes", repr(error))
        await stream.linger()

    # --- unasked requests ---------------------------------------------------------------------------------------------

    def _plausible_ballots(self) -> list[wire.Ballot]:
        """Return the ballots of the first attempts and of some later ones, in the furthest honest peer's open round."""
        run = self.swarm.run_info
        contexts = [peer.engine.ctx for peer in self.swarm.peers.values() if peer.engine and peer.engine.ctx]
        if not contexts:
            return [VoterSet.genesis(run).ballot(run.id, 1, 1)]
        ctx = max(contexts, key=lambda ctx: ctx.round)
        attempts = (1, *range(ctx.latest_attempt, ctx.latest_attempt + 5), *range(2**20, 2**20 + 3))
        ballots = [ctx.ballot(attempt) for attempt in attempts]
        return ballots + [ballot for ballot in ballots if ballot.leader in self.tamperer.keys]

    async def _keep_pestering(self) -> None:
        rng = self._random
        while True:
            await asyncio.sleep(rng.expovariate(1 / _PESTER_EVERY_S))
            if self._has(Lie.PESTER):
                twin, _ = self._twins[rng.choice(self.swarm.faulty)]
                self.tamperer.in_background(self._send_request(twin, rng.choice(self._honest), self._draw_request()))

    async def _keep_sending_documents(self, number: int) -> None:
        rng = random.Random(f"recipients {self.swarm.plan.seed}")
        forger = DocumentForger(self.swarm, number)
        twin, _ = self._twins[number]
        while True:
            await asyncio.sleep(rng.expovariate(1 / _DOCUMENTS_EVERY_S))
            contexts = list(self.swarm.contexts().values())
            message = None
            for ctx in rng.sample(contexts, rng.randint(0, len(contexts))):
                if message is None or rng.random() < 0.6:
                    message = forger.draw_message(ctx)
                self.tamperer.in_background(self._send_request(twin, ctx.me, message))

    def _draw_request(self) -> wire.Frame:
        """Return an old request of any peer, perhaps altered, or else an invented one."""
        rng = self._random
        tamperer = self.tamperer
        seen_types = [kind for kind in _REQUEST_TYPES if tamperer.old_frames[kind.__name__]]
        kind = rng.choice(rng.choice((_REQUEST_TYPES, _ROUND_REQUESTS, seen_types or _ROUND_REQUESTS)))

        old_frames = tamperer.old_frames[kind.__name__]
        old = decode_any(rng.choice(old_frames)) if old_frames and rng.random() < 0.6 else None
        if old is None:
            return tamperer.mutator.invent(kind, rng)
        return tamperer.altered(old, None) if rng.random() < 0.6 else old

    async def _send_request(self, twin: Twin, peer: PeerId, request: wire.Frame) -> None:
        engine = twin.peers[twin.number].engine
        if engine is None:
            return
        with closing(await self.swarm.network.connect(id_of(twin.number), peer)) as stream:
            await stream.send(wire.encode(wire.Hello(self.swarm.run_info.id, engine.passport.encoded())))
            await stream.send(wire.encode(request))
            self.tamperer.count("unasked requests", f"{type(request).__name__} to {peer[-4:]}")
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_LIMIT_S):
                    while True:
                        await stream.receive(wire.MAX_CONTROL_BYTES)

    # --- lies inside the nodes ----------------------------------------------------------------------------------------

    @contextmanager
    def corrupting_nodes(self) -> Generator[None]:
        """Within the block, let the faulty nodes forge means, spoil sums, ignore locks and alter statements."""
        with (
            faulty_owners(self._owner_fault),
            self._sum_spoiler.corrupting_nodes(),
            patch.object(OwnerFault, "factor_of", _intercept(OwnerFault.factor_of, self._choose_factor)),
            patch.object(LocalPeer, "seal", _intercept(LocalPeer.seal, self._seal)),
            patch.object(Leader, "_reported_votes", _intercept(Leader._reported_votes, self._choose_votes)),
            patch.object(Leader, "_make_value", _intercept(Leader._make_value, self._make_value)),
        ):
            yield

    def _tells(self, peer: PeerId, lie: Lie | None) -> bool:
        return peer in self.tamperer.keys and lie is not None and self._has(lie)

    def _choose_factor(self, honest: Callable[..., float], fault: OwnerFault, peer: PeerId) -> float:
        # Forging only some chunks gets further, because the voters' samples may miss them.
        if not self._tells(peer, Lie.FORGE_MEANS) or self._random.random() < 0.5:
            return 1.0
        factor = honest(fault, peer)
        self.tamperer.count("means forged", f"by {factor:g}")
        return factor

    def _seal(self, honest: Callable[..., wire.Sealed], local: LocalPeer, statement: wire.Frame) -> wire.Sealed:
        if self._tells(local.me, _LIE_BY_STATEMENT.get(type(statement))):
            statement = self._alter_own(statement)
        return honest(local, statement)

    def _alter_own(self, statement: Any) -> Any:
        altered = self.tamperer.altered(statement, self.tamperer.mood.lie_seed)
        if altered != statement:
            deed = f"own {type(statement).__name__.lower()}s altered before signing"
            self.tamperer.count(deed, describe_change(statement, altered))
        return altered

    def _choose_votes(self, honest: Callable[..., Any], leader: Leader) -> dict[PeerId, wire.Accepted]:
        """Return the earlier votes that a leader heeds. A faulty one heeds none, or only the oldest."""
        votes: dict[PeerId, wire.Accepted] = honest(leader)
        ctx: Context = leader._ctx
        if not votes or not self._tells(ctx.me, Lie.IGNORE_LOCKS):
            return votes
        self.tamperer.count("locks ignored", f"round {ctx.round}")
        ctx.replica.acceptor.state = AcceptorState(0)
        oldest = min(votes, key=lambda peer: votes[peer].ballot)
        has_several_values = len({vote.value for vote in votes.values()}) > 1
        return {oldest: votes[oldest]} if has_several_values else {}

    async def _make_value(self, honest: Callable[..., Awaitable[Candidate]], leader: Leader) -> Candidate:
        candidate = await honest(leader)
        if not self._tells(leader._ctx.me, Lie.ALTER_VALUES):
            return candidate
        with suppress(ProtocolError):
            value = self._alter_own(candidate.value)
            encoded = wire.encode(value)
            candidate = replace(candidate, encoded=encoded, digest=value_digest(encoded), value=value)
        return candidate


def _intercept(honest: Callable[..., Any], replacement: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that calls `replacement` with the `honest` method and its arguments."""
    return lambda *arguments: replacement(honest, *arguments)
