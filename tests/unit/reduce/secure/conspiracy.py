"""Plays the attempts of one round against honest peers, as a leader that conspires with one member and the network.

The honest peers are the real `SecurePeerState`, `Masking` and `SecureSumDriver`. The conspiracy does all the rest, at
random from a seed. It chooses each peer's roster, the keys of its own member's peers, and the lists of who is in a sum.
It signs receipts for all owners, speaks for all coordinators, delivers statements in any order, late or never, and
restarts peers. By leaving a peer out of a roster, it makes another one of the same member take its turn. It sees
every part and every statement, and `Knowledge` holds what follows from those.
"""

import asyncio
import hashlib
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import cast

import numpy as np

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import SecureSum
from swarm.charter.needs import with_needs
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.legacy.ungrouped_sums.receipts import ReceiptDigests
from swarm.net import wire
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure import driver as driver_module
from swarm.reduce.secure.driver import Secrets, SecureSumDriver
from swarm.reduce.secure.dropouts import Decision
from swarm.reduce.secure.outboxes import Outbox, Statement
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.reduce.secure.phases import Code
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import Offer
from swarm.round.schemes.factory import summing_scheme
from swarm.round.schemes.masking import Masking
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import Archive
from swarm.vector.masks import KEY_BYTES, SEED_BYTES, chunk_key, pair_secret
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import peer_identity
from tests.unit.reduce.secure.equations import CHUNK, Equation, Update, equation_of_part, without_unknowns
from tests.unit.reduce.secure.rosters import counting_members

ROUND = 1
CHUNKS = 4
CHUNK_ELEMENTS = 64
CONSPIRATOR = "conspirator"
LOW_ORDER_KEY = bytes(KEY_BYTES)
_ATTEMPTS = 3
_MAX_PEERS = 24
_NEVER_S = 3600.0
"""The deadlines of the drivers. The conspiracy makes them fail by hand, whenever it likes."""

Move = Callable[[], None]
_identity = cache(peer_identity)


@cache
def secure_run(group_size: int, peers_per_member: int = 0) -> Run:
    """Return a run that masks across regions, in groups of this size or with 0 in none."""
    rule = SecureSum(block_elements=CHUNK_ELEMENTS, initial_rms=0.1, across_regions=True, group_size=group_size)
    elements = CHUNKS * CHUNK_ELEMENTS
    charter = legacy_charter(3, elements=elements, chunk_elements=CHUNK_ELEMENTS, aggregation=rule, min_contributors=3)
    charter = change_charter(charter, reduce={"verified": True}, aggregation={"peers_per_member": peers_per_member})
    return Run(with_needs(charter))


def make_entry(identity: Identity, member: str, mask_key: bytes) -> Participant:
    """Return the roster's entry for a join, which announces an update if it has a mask key."""
    return Participant(
        identity.peer_id, member, "eu", contributes=bool(mask_key), dialable=True, tokens=1, mask_key=mask_key
    )


def make_roster(ballot: wire.Ballot, entries: Iterable[Participant]) -> Roster:
    participants = tuple(sorted(entries, key=lambda entry: entry.peer))
    content = (ballot.rank, [(entry.peer, entry.mask_key) for entry in participants])
    digest = hashlib.sha256(repr(content).encode()).digest()
    return Roster(ROUND, ballot, participants, weights=(1,) * len(participants), digest=digest)


class HonestPeer:
    """A peer that treats its update as a node's rounds do. It also stands in for the `LocalPeer` of its `Masking`."""

    def __init__(self, run: Run, number: int, member: str, secret_bytes: Callable[[int], bytes]) -> None:
        self.identity = _identity(number)
        self.me = self.identity.peer_id
        self.gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        self.events: list[events.AnyEvent] = []
        self.sink = self.events.append
        self.seal = partial(wire.seal, self.identity)
        self.update = Update(member, self.me, number=0)
        self._run = run
        self._secret_bytes = secret_bytes
        self._disk = MemoryStore()
        self.restart()

    def restart(self) -> None:
        """Forget all but the disk, and train the same update again."""
        self._state = SecurePeerState(self._disk, Archive(self._run, self._disk), self._secret_bytes)
        self.offer = Offer(np.zeros(self._run.grid.elements, np.float32), 1)

    def train_again(self) -> None:
        """Replace a spent update by a new one."""
        self.update = Update(self.update.member, self.me, self.update.number + 1)
        self.offer = Offer(np.zeros(self._run.grid.elements, np.float32), 1)

    def join(self, ballot: wire.Ballot) -> Participant:
        contributes = not self.offer.is_spent and self._state.may_contribute(self._run, ROUND)
        return make_entry(self.identity, self.update.member, self._state.mask_key(ballot) if contributes else b"")

    def enter(self, roster: Roster) -> SecureSumDriver:
        """Return this peer's started driver for a roster. Raises ProtocolError if the roster can have no sum."""
        run = self._run
        scheme = summing_scheme(run)
        plan = ReducePlan(roster, CHUNKS, levels=1, leaves=scheme.leaves(roster))
        ranges_K = self._state.ranges(run, ROUND)
        assert ranges_K is not None

        masking = Masking(cast(LocalPeer, self), run, scheme.protocol, self._state, roster, plan, ranges_K)
        driver = masking.make_driver(self.offer if masking.admits(self.offer) else None)
        driver.start()
        if driver.contributes and driver.secrets is None:
            driver.leave(Code.INCOMPLETE, "this peer has nothing to send")
        return driver


@dataclass
class Side:
    """One honest peer's side of one attempt."""

    peer: HonestPeer
    update: Update
    driver: SecureSumDriver
    outboxes: list[Outbox]
    sent: set[Statement] = field(default_factory=set[Statement])

    @property
    def sum_id(self) -> bytes:
        return self.driver.masking_groups.sum_id


@dataclass(frozen=True)
class Revelation:
    """That an honest peer has revealed its self-mask."""

    update: Update
    sum_id: bytes
    has_honest_dropout: bool
    hiding_members: int
    """How many honest members have at least half of their updates of this roster in the sum."""


@dataclass
class Knowledge:
    """All that the conspiracy has learnt."""

    modulus: int
    parts: list[Equation] = field(default_factory=list[Equation])
    seeds: set[bytes] = field(default_factory=set[bytes])
    """The seeds that honest peers have revealed, or share with the conspirator."""
    sum_ids: set[bytes] = field(default_factory=set[bytes])
    revelations: list[Revelation] = field(default_factory=list[Revelation])

    def readable_sums(self) -> list[Equation]:
        """Return equations of updates alone, which generate all the combinations that the conspiracy can compute."""
        known_keys = {
            chunk_key(seed, sum_id, purpose, CHUNK)
            for seed in self.seeds
            for sum_id in self.sum_ids
            for purpose in ("self", "pair")
        }
        parts = [{key: factor for key, factor in part.items() if key not in known_keys} for part in self.parts]
        return without_unknowns(parts, lambda unknown: isinstance(unknown, bytes), self.modulus)

    def exposed_members(self) -> set[str]:
        """Return the members for which the conspiracy can compute a combination of only their own updates."""
        sums = self.readable_sums()
        updates = {update for equation in sums for update in equation if isinstance(update, Update)}
        exposed: set[str] = set()
        for member in {update.member for update in updates}:
            of_others = {update for update in updates if update.member != member}
            if without_unknowns(sums, of_others.__contains__, self.modulus):
                exposed.add(member)
        return exposed


def conspire(seed: int, group_size: int, peers_per_member: int = 0) -> Knowledge:
    """Play one round, and return what the conspiracy knows at its end."""
    return run_virtual(Conspiracy(secure_run(group_size, peers_per_member), seed).play())


class Conspiracy:
    """One round. Most of its choices are harmless, so that the others often meet a sum that is about to open."""

    def __init__(self, run: Run, seed: int) -> None:
        self._run = run
        self._random = random.Random(seed)
        self._knowledge = Knowledge(modulus=256**run.secure_codes.dtype.itemsize)
        self._moves: list[Move] = []
        """What the conspiracy is about to do, in any order."""
        self._late_moves: list[Move] = []
        """What it puts off until the peers have entered the next attempt."""
        self._late_share = 0.0
        self._is_careless = False
        """Whether it also delivers statements to peers that have another roster."""
        self._delivers_self_masks = False
        """Whether peers get each other's self-masks. The conspiracy can open their sums either way."""

        numbers = iter(self._random.sample(range(_MAX_PEERS), _MAX_PEERS))
        self._accomplices = [_identity(next(numbers)) for _ in range(self._random.randint(1, 3))]
        """The peers of the conspiring member."""
        own_secrets = [Secrets.fresh(self._random.randbytes) for _ in self._accomplices]
        self._secrets_by_key = {secrets.mask_key: secrets for secrets in own_secrets}
        member_counts = (5, 6, 7) if 0 < run.secure_codes.group_peers < 5 else (2, 3, 3, 4)
        self._peers = [
            HonestPeer(run, next(numbers), f"m{member}", self._random.randbytes)
            for member in range(self._random.choice(member_counts))
            for _ in range(self._choose_peer_count())
        ]
        identities = [*self._accomplices, *(peer.identity for peer in self._peers)]
        self._identities = {identity.peer_id: identity for identity in identities}
        """The keys of all peers. Those of the honest ones sign nothing but receipts."""

    def _choose_peer_count(self) -> int:
        places = self._run.charter.peers_per_member
        if places:
            return self._random.choice([1, places, places + 1])
        return 2 if self._chance(0.15) else 1

    async def play(self) -> Knowledge:
        sides: list[Side] = []
        rosters: list[Roster] = []
        for attempt in range(1, _ATTEMPTS + 1):
            for side in sides:
                side.driver.end_attempt()
            sides = self._replace_updates(sides)
            if not rosters or not self._chance(0.15):  # otherwise the old rosters are shown again
                rosters = self._choose_rosters(wire.Ballot(attempt, self._accomplices[0].peer_id))

            # A node keeps the lanes of an attempt open until it has set up the next one.
            earlier_sides = sides
            sides = self._show_rosters(rosters)
            self._moves = self._late_moves
            self._late_moves = []
            self._late_share = 0.0
            await self._make_moves(earlier_sides)
            self._close(earlier_sides)

            await self._run_sums(sides)
        self._close(sides)
        return self._knowledge

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _some[T](self, items: Iterable[T], share: float) -> list[T]:
        return [item for item in items if self._chance(share)]

    def _close(self, sides: Iterable[Side]) -> None:
        for side in sides:
            side.driver.leave(Code.MEMBER_LOST, "its lanes are closed")

    # --- rosters and keys ---------------------------------------------------------------------------------------------

    def _replace_updates(self, sides: Sequence[Side]) -> list[Side]:
        """Restart some peers, and let others replace their spent updates. Return the sides that are still running."""
        restarted = self._some(self._peers, self._random.choice([0, 0, 0, 0.3, 1]))
        self._close(side for side in sides if side.peer in restarted)
        for peer in self._peers:
            if peer in restarted:
                peer.restart()
            elif peer.offer.is_spent and self._chance(0.8):
                peer.train_again()
        return [side for side in sides if side.peer not in restarted]

    def _choose_rosters(self, ballot: wire.Ballot) -> list[Roster]:
        joins = [peer.join(ballot) for peer in self._peers]
        for peer in self._some(self._peers, 0.01):
            peer.join(ballot)  # the rosters still have its first join
        count = 2 if self._chance(0.1) else 1
        return [self._choose_roster(ballot, joins) for _ in range(count)]

    def _choose_roster(self, ballot: wire.Ballot, joins: Sequence[Participant]) -> Roster:
        entries = list(joins)
        if self._chance(0.4 if len(joins) > 2 else 0.1):
            entries.remove(self._random.choice(entries))
        honest_keys = [entry.mask_key for entry in entries if entry.contributes]
        copied_share = self._random.choice([0, 0, 0, 0.6]) if honest_keys else 0
        for identity, own_key in zip(self._accomplices, self._secrets_by_key, strict=True):
            mask_key = own_key
            if self._chance(copied_share):
                mask_key = self._random.choice(honest_keys)
            elif self._chance(0.01):
                mask_key = LOW_ORDER_KEY
            entries.append(make_entry(identity, CONSPIRATOR, mask_key))
        roster = make_roster(ballot, entries)
        return counting_members(self._run, roster) if self._run.charter.peers_per_member else roster

    def _show_rosters(self, rosters: Sequence[Roster]) -> list[Side]:
        sides: list[Side] = []
        for peer in self._peers:
            choices = [roster for roster in rosters if peer.me in roster.index]
            if not choices:
                continue
            roster = self._random.choice(choices)
            try:
                driver = peer.enter(roster)
            except ProtocolError:
                continue
            outboxes = [driver.outboxes.open(index) for index in self._other_peers(driver)]
            sides.append(Side(peer, peer.update, driver, outboxes))
            if driver.contributes and not driver.has_left:
                self._see_part(sides[-1])
        return sides

    def _other_peers(self, driver: SecureSumDriver) -> list[int]:
        return sorted(driver.plan.neighbours(driver.index) - {driver.index})

    def _see_part(self, side: Side) -> None:
        """Note a peer's masked part, and the seeds that the conspirator's own keys give for it."""
        driver = side.driver
        self._knowledge.parts.append(equation_of_part(driver, side.update))
        self._knowledge.sum_ids.add(side.sum_id)
        assert driver.secrets is not None
        for other, entry in enumerate(driver.roster.participants):
            secrets = self._secrets_by_key.get(entry.mask_key)
            if secrets is not None:
                secret = pair_secret(secrets.private, driver.secrets.mask_key)
                # This is looked up in the driver's module, where a test may have replaced it.
                self._knowledge.seeds |= {secret, driver_module.pair_seed(secret, side.sum_id, driver.index, other)}

    # --- lists and statements -----------------------------------------------------------------------------------------

    async def _run_sums(self, sides: Sequence[Side]) -> None:
        self._late_share = self._random.choice([0, 0, 0, 0, 0, 0.1, 1])
        self._is_careless = self._chance(0.3)
        self._delivers_self_masks = self._chance(0.3)
        for side in sides:
            # Lists may arrive before this.
            watch = side.driver.watch_for_dropouts
            self._moves.append(
                partial(watch, parts_limit_s=_NEVER_S, answer_limit_s=_NEVER_S, opening_limit_s=_NEVER_S)
            )
        for side in self._some(sides, 0.01):
            self._moves.append(partial(side.driver.fail, Code.TOO_LATE, "a deadline has passed"))
        for side in self._some(sides, 0.02):
            lost = self._random.choice(self._other_peers(side.driver))
            self._moves.append(partial(side.driver.note_lost, lost, "its lane has ended"))

        if not self._run.masks_in_groups:
            for side in sides:
                self._sign_receipts(side)
                self._sign_list(side, missing=frozenset())
            await self._make_moves(sides)
            return

        for _ in range(self._random.choice([1, 1, 2, 2, 3])):
            self._show_lists(sides)
            if self._chance(0.9):  # otherwise two lists race each other
                await self._make_moves(sides)
        await self._make_moves(sides)

    def _show_lists(self, sides: Sequence[Side]) -> None:
        """Show each group a list. Peers that are not on it may be shown one that has them, or all peers their own."""
        hides_dropping = self._chance(0.35)
        is_for_each_peer = self._chance(0.05)
        precedes_signatures = self._chance(0.5)
        lists: dict[tuple[bytes, frozenset[int]], frozenset[int]] = {}
        for side in sides:
            driver = side.driver
            group = (side.sum_id, driver.masking_group)
            if group not in lists or is_for_each_peer:
                lists[group] = self._choose_missing(driver)
            missing = lists[group] - {driver.index} if hides_dropping else lists[group]
            if self._chance(0.1):
                earlier = frozenset(self._some(sorted(missing), 0.5))
                self._moves.append(partial(self._declare_missing, driver, Decision(earlier, is_final=False)))
            show_list = partial(self._declare_missing, driver, Decision(missing, is_final=True))
            if precedes_signatures:
                show_list()
            else:
                self._moves.append(show_list)
            self._sign_list(side, missing)

    def _choose_missing(self, driver: SecureSumDriver) -> frozenset[int]:
        group = sorted(driver.masking_group)
        entries = driver.roster.participants
        followers = [identity.peer_id for identity in self._accomplices[1:]]  # no sum opens without the leader
        copiers = [
            index
            for index in group
            if entries[index].peer in followers and entries[index].mask_key not in self._secrets_by_key
        ]
        if copiers and self._chance(0.7):
            return frozenset(copiers)
        if self._chance(0.15):
            return frozenset(self._some(group, 0.5))
        honest = [index for index in group if entries[index].member != CONSPIRATOR]
        if self._run.charter.peers_per_member and honest and self._chance(0.3):
            kept = self._random.choice(honest)  # Its small share would hardly hide the other members.
            return frozenset(index for index in honest if entries[index].member == entries[kept].member) - {kept}
        is_one_missing = self._chance(0.6 if len(honest) > 2 else 0.15)
        return frozenset(self._random.sample(honest, 1) if honest and is_one_missing else ())

    def _declare_missing(self, driver: SecureSumDriver, decision: Decision) -> None:
        coordination = driver._coordination
        if coordination is None or coordination.dropouts.coordinator is None:
            return
        has_deadlines = driver._opening_limit_s > 0
        if has_deadlines and self._chance(0.5):
            # Privacy must not depend on the agreement about dropouts, which lets only one final list through.
            driver._follow_decision(decision)
            return
        message = wire.PeersMissing(driver.masking_groups.sum_id, tuple(sorted(decision.missing)), decision.is_final)
        driver.receive(coordination.dropouts.coordinator, message)

    def _sign_receipts(self, side: Side) -> None:
        driver = side.driver
        digests = ReceiptDigests(driver.plan, CHUNKS, driver.index)
        for owner in sorted(driver.plan.leaf_owners(driver.index, frozenset()).keys() - {driver.index}):
            driver.note_sent(owner, CHUNK, b"part")
            digests.note_sent(owner, CHUNK, b"part")
            receipt = wire.PartsKept(self._run.id, side.sum_id, side.peer.me, digests.digest_of_sent(owner) or b"")
            signed = wire.seal(self._identities[driver.roster.peers[owner]], receipt)
            self._moves.append(partial(_deliver, driver, owner, wire.KeptIs(signed)))

    def _sign_list(self, side: Side, missing: frozenset[int]) -> None:
        """Let the conspirator's peers sign whatever list an honest peer is shown, and sometimes reveal seeds early."""
        driver = side.driver
        listed = tuple(sorted(missing))
        for identity in self._accomplices:
            index = driver.roster.index[identity.peer_id]
            ack = wire.AllKept(self._run.id, side.sum_id, listed)
            self._send(driver, index, wire.AllKeptIs(wire.seal(identity, ack)))
            if self._chance(0.1):
                seed = bytes(SEED_BYTES)
                self_mask = wire.SelfMask(self._run.id, side.sum_id, seed, tuple((other, seed) for other in listed))
                self._send(driver, index, wire.SelfMaskIs(wire.seal(identity, self_mask)))

    def _send(self, recipient: SecureSumDriver, author: int, statement: Statement) -> None:
        moves = self._late_moves if self._chance(self._late_share) else self._moves
        copies = 2 if self._chance(0.05) else 1
        moves += [partial(_deliver, recipient, author, statement)] * copies

    async def _make_moves(self, sides: Sequence[Side]) -> None:
        while True:
            await asyncio.sleep(0)  # a peer reveals its self-mask in a task
            for side in sides:
                self._read_outboxes(side, sides)
            if not self._moves:
                return
            move = self._moves.pop(self._random.randrange(len(self._moves)))
            move()

    def _read_outboxes(self, side: Side, sides: Sequence[Side]) -> None:
        """Learn from the new statements that a peer has signed, and schedule their delivery."""
        for outbox in side.outboxes:
            while not outbox.empty():
                statement = outbox.get_nowait()
                is_signed = isinstance(statement, wire.AllKeptIs | wire.SelfMaskIs)
                if not is_signed or statement.statement.author != side.peer.me or statement in side.sent:
                    continue
                side.sent.add(statement)
                if isinstance(statement, wire.SelfMaskIs):
                    self._see_self_mask(side, wire.decode(statement.statement.payload, wire.SelfMask))
                    if not self._delivers_self_masks:
                        continue
                for other in sides:
                    if other is not side and (other.sum_id == side.sum_id or self._is_careless):
                        self._send(other.driver, side.driver.index, statement)

    def _see_self_mask(self, side: Side, self_mask: wire.SelfMask) -> None:
        self._knowledge.seeds |= {self_mask.seed, *(seed for _, seed in self_mask.pair_seeds)}
        entries = side.driver.roster.participants
        dropped = {index for index, _ in self_mask.pair_seeds}
        offered = Counter(entry.member for entry in entries if entry.contributes and entry.member != CONSPIRATOR)
        summed = Counter(entries[index].member for index in side.driver.masking_group - dropped)
        revelation = Revelation(
            side.update,
            side.sum_id,
            has_honest_dropout=any(entries[index].member != CONSPIRATOR for index in dropped),
            hiding_members=sum(2 * summed[member] >= count for member, count in offered.items()),
        )
        self._knowledge.revelations.append(revelation)


def _deliver(recipient: SecureSumDriver, sender: int, statement: Statement) -> None:
    with suppress(ProtocolError):  # that would end one lane, and the conspiracy has others
        recipient.receive(sender, statement)
