"""Plans and delivers a rollback, for a founder who runs no peer: a restart from a past state that a peer can restore.

That peer is the restart's only voter, so nobody has to download before the rollback is on record. The first record
names the next voters. `swarm.node.rollbacks` has the peers' side.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import NoReturn

from msgspec.structs import replace

from swarm.chain.held_out import loss_near
from swarm.chain.position import stored_digest
from swarm.chain.records import Decided
from swarm.chain.restarts import ballot_term, next_term, read_restart, read_restarts
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.restart import Restart, new_restart
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.compat.charters import is_outdated, is_outdated_witness
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.discovery.charters import apply_documents
from swarm.observer.entrance import ASK_LIMIT_S, Entrance
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import Archive
from swarm.storage.tokens import TokensOnRecord
from swarm.sync.client import offers_initial_state
from swarm.sync.records import fetch_records, peer_record_source

_MAX_OFFERS = 100_000
_PASSES = 4
"""A peer reads and hashes a checkpoint and the results after it, and may meet a damaged one first."""
_MAX_ASKED, _MAX_HOLDERS = 32, 8
_PAUSE_S = 1.0
_COMMIT_S = 120.0


@dataclass(frozen=True)
class RestorableState:
    """A state of the verified chain that can be restored."""

    round: int
    holder: PeerId
    age_s: float | None
    """By the holder's files; None if it does not know."""


@dataclass(frozen=True)
class StateFigures:
    """The tokens and the held-out loss of a state, by the records."""

    tokens: int
    held_out: float | None
    held_out_round: int | None
    """The nearest round whose loss was measured."""


def restore_limit_s(run: Run) -> float:
    """The longest time in which a peer restores one state."""
    return 3 * ASK_LIMIT_S + (_PASSES + run.kept_rounds / run.fragments.count) * run.pass_s


class GoneError(StateError):
    """The voter could restore a state when it was asked, and no longer can."""


class Rollback:
    """Call `look` first. Then list `states`, or sign the restart of `plan` and `deliver` it."""

    def __init__(self, entrance: Entrance, say: Callable[[str], None]) -> None:
        """`say` gets the current work."""
        self._run = entrance.run
        self._entrance = entrance
        self._announced = entrance.known
        self._say = say
        self._chain = VisitorChain(self._run.genesis, entrance.caller, say, entrance.records)
        self._asked: list[PeerId] = []
        self._documents: tuple[bytes, ...] = ()
        self._first_term: int | None = None

    @property
    def head(self) -> int:
        """The last verified round."""
        return self._chain.end.round

    @property
    def is_finishing(self) -> bool:
        """Whether the newest rules have a final round."""
        return self._run.charter.run.final_rounds > 0

    @property
    def witnesses(self) -> frozenset[PeerId]:
        return self._chain.end.voter_set.witnesses

    @property
    def rate(self) -> float:
        """The peak learning rate under the newest rules."""
        return self._run.charter.training.inner_lr

    def rate_in(self, round_number: int) -> float:
        """The peak rate of a round's updates. A rate that its own record carries came too late for them."""
        return self._chain.position(max(0, round_number - 1)).rules.charter.training.inner_lr

    async def look(self) -> None:
        """Verifies the chain, and collects the bans and amendments. Raises NetworkError if no peer answers."""
        chain, dialable = self._chain, [peer for peer, entry in self._announced.items() if entry.dialable]
        furthest = sorted(self._announced, key=lambda peer: self._announced[peer].round)[-1:]
        self._asked = [*self._entrance.seeds, *furthest, *sorted(dialable, key=self._rank)[:_MAX_ASKED]]
        self._say("asking the run's peers")
        await self._follow()
        if not self.witnesses.issubset(self._asked):
            self._asked += self.witnesses
            await self._follow()
        if self._first_term is None:
            self._first_term = self._chain.voters.term
        few = [*sample_peers(sorted(chain.donors), _MAX_HOLDERS, self._entrance.caller.peer_id), *self._entrance.seeds]
        held = (data for answer in await asyncio.gather(*map(self._entrance.documents_of, few)) for data in answer)
        valid = MemoryStore()
        found = await apply_documents(self._run.genesis, tuple(dict.fromkeys(held)), valid)
        self._run, self._documents = found if valid.load_documents() else self._run, tuple(valid.load_documents())

    async def states(self, newest_until: int | None = None) -> list[RestorableState]:
        """The states that can be restored, oldest first. Raises NetworkError if no peer could vote on one.

        With `newest_until`, a holder is asked only for its newest state up to that round, which spares it much reading.
        """
        holders = sorted(filter(self._may_vote, self._chain.donors), key=self._rank)[:_MAX_HOLDERS]
        if not holders:
            await self._refuse_if_overtaken()
            raise NetworkError(
                "no peer that others can dial answers with the model: start the run's auxiliary peer, or another one "
                "with an open port"
            )
        last = self.head - 1 if newest_until is None else min(newest_until, self.head - 1)
        if last < 0:
            return []
        self._say("peers check their checkpoints against the records")
        most = _MAX_OFFERS if newest_until is None else 1
        answers = await asyncio.gather(*(self._offers_of(holder, last, most) for holder in holders))
        by_round = {past.round: past for found in reversed(answers) for past in found}  # the first holder wins
        if 0 not in by_round:  # any voter can fetch state 0 from a bootstrap node that does not vote
            nodes = [peer for peer, status in self._chain.donors.items() if status.phase == BOOTSTRAP]
            if await offers_initial_state(self._run, self._entrance.caller, nodes, restore_limit_s(self._run)):
                by_round[0] = RestorableState(0, holders[0], None)
        return [by_round[number] for number in sorted(by_round)]

    def figures(self, rounds: Sequence[int]) -> dict[int, StateFigures]:
        self._say("counting the tokens on record")
        chain, archive = self._chain, Archive(self._run.genesis, self._chain.stored.store)
        tokens, found = TokensOnRecord(self._run.genesis.charter, chain.record), dict[int, StateFigures]()

        def roster_of(number: int) -> Roster | None:
            return None if chain.record(number) is None else archive.roster(number)

        for number in sorted(rounds):  # upwards, so that each record is counted once
            measured, loss = loss_near(roster_of, number, self._run.fragments.count) or (None, None)
            found[number] = StateFigures(tokens.at(number, stored_digest(chain.record, number) or b""), loss, measured)
        return found

    async def plan(self, wanted: int, *, or_earlier: bool = False) -> Restart:
        """The unsigned restart from round `wanted`, or from the newest state up to it.

        Raises:
            StateError: no peer can restore such a state, or another restart has come meanwhile.
        """
        self._refuse_if_outdated()
        chain, found = self._chain, await self.states(wanted) if wanted < self.head else []
        if not found or not (or_earlier or found[-1].round == wanted):
            await self._refuse(wanted, or_earlier)
        past, end = found[-1], chain.end
        restart = new_restart(
            self._run.genesis.charter,
            term=next_term(self._run, self._chain.voters.term),
            round_number=past.round,
            record=chain.position(past.round).digest.hex(),
            voting_peers=[(self._entrance.member(past.holder), past.holder)],
            witnesses=sorted(self.witnesses.intersection(chain.donors) - {past.holder}),
        )
        epoch = max(end.rules.epoch, 0 if chain.restart is None else chain.restart.epoch)
        return replace(restart, undoes=end.round - past.round, epoch=epoch)

    async def deliver(self, document: bytes) -> int:
        """Puts a signed rollback in force. Returns the first round that the run has committed on top of it.

        Raises:
            StateError: another restart has won, an amendment is newer, or the state is gone (`GoneError`).
            NetworkError: the voter does not answer, or commits nothing.
        """
        entrance, restart = self._entrance, read_restart(document, self._run)
        voter, kept = restart.peers[0], "Nothing was changed"
        self._refuse_if_outdated()
        if not self._may_vote(voter):
            await self._refuse_if_overtaken()
            raise NetworkError(f"{voter}, the rollback's voter, is away or banned. {kept}: begin the rollback again")
        if (epoch := self._chain.end.rules.epoch) > restart.epoch:  # it would wait for its `from_round` again
            raise StateError(f"epoch {epoch} has begun since this rollback was planned. {kept}: begin it again")
        self._say(f"the voter restores round {restart.round}")
        await entrance.ask(voter, wire.PushDocuments(self._documents), wire.Missing)
        offer, expected, answer = wire.OfferRestart(document), wire.RestartsAre | wire.Missing, None
        with suppress(StreamLostError, ProtocolError):
            limit_s = restore_limit_s(self._run)
            answer = await entrance.caller.ask(voter, offer, expected, wire.MAX_CONTROL_BYTES, limit_s)
        if isinstance(answer, wire.Missing):
            raise GoneError(f"round {restart.round} can no longer be restored. {kept}: choose another round")
        if not isinstance(answer, wire.RestartsAre):
            raise NetworkError(
                f"{voter}, the rollback's voter, did not answer: `tapestry watch` shows whether the run went back. "
                "If it did not, type this command again"
            )
        if (taken := self._read(answer)) != restart:
            raise StateError(_lost(taken))
        push = wire.PushRestarts((document,))
        await asyncio.gather(*(entrance.ask(peer, push, wire.Missing) for peer in self._chain.donors))
        return await self._committed(restart, document)

    async def _offers_of(self, holder: PeerId, last: int, most: int) -> list[RestorableState]:
        """The states of the verified chain that a peer can restore, from round `last` downwards."""
        found, below = list[RestorableState](), last + 1
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self._entrance.caller.open(holder, wire.GetRestorable(last), ASK_LIMIT_S)
            with closing(stream):
                for _ in range(most):
                    async with asyncio.timeout(restore_limit_s(self._run)):
                        offer = await stream.receive(wire.Restorable | wire.Missing, wire.MAX_REQUEST_BYTES)
                    if isinstance(offer, wire.Missing) or not 0 <= offer.round < below:
                        break
                    below = offer.round
                    self._say(f"peers check their checkpoints against the records: round {below}")
                    if offer.record == stored_digest(self._chain.record, below):
                        is_age = offer.age_s is not None and 0 <= offer.age_s < wire.MAX_ROUND
                        found.append(RestorableState(below, holder, offer.age_s if is_age else None))
        return found

    async def _committed(self, restart: Restart, document: bytes) -> int:
        self._say(f"waiting for the first record after round {restart.round}; the rollback stays if you press Ctrl+C")
        entrance, run, voter = self._entrance, self._run, restart.peers[0]
        until_s = monotonic_s() + _COMMIT_S + run.charter.training.round_seconds + restore_limit_s(run)
        start = self._chain.position(restart.round).restarted(run.genesis, (document,))
        while monotonic_s() < until_s:
            await asyncio.sleep(_PAUSE_S)
            status, records = await entrance.ask(voter, wire.GetStatus(), wire.Status), list[Decided]()
            if status is not None and status.term == start.voter_set.term:
                records = await fetch_records(
                    run.genesis, peer_record_source(entrance.caller, voter), start, start.round + 1
                )
            others = sample_peers(sorted(self._chain.donors), _MAX_HOLDERS, f"{monotonic_s()}")
            asking = (entrance.ask(peer, wire.GetRestarts(), wire.RestartsAre) for peer in {voter, *others})
            for answer in await asyncio.gather(*asking):
                if (other := self._read(answer)) is not None and ballot_term(run, other) > start.voter_set.term:
                    raise StateError(_lost(other))
            if records:
                return records[-1].value.round
        raise NetworkError(
            f"the peers have taken the rollback to round {restart.round}, and its voter {voter} has committed nothing "
            "yet: see its screen. If it is lost, `tapestry run recover` names another"
        )

    async def _follow(self) -> None:
        await self._entrance.follow(self._chain, sorted(set(self._asked)))

    def _refuse_if_outdated(self) -> None:
        """Voters that cannot read a rollback would go on with a chain of their own."""
        charter, chain = self._run.charter, self._chain
        old = {peer for peer, entry in self._announced.items() if is_outdated(charter, entry.release)}
        behind = {peer for peer, status in chain.donors.items() if is_outdated_witness(charter, status.head, self.head)}
        if voters := sorted(old & chain.voters.peers | behind & self.witnesses):
            remedy = "Upgrade them first. A witness with an empty folder follows after the next round"
            raise StateError(f"these voters cannot follow a rollback: {', '.join(voters)}. {remedy}")

    async def _refuse_if_overtaken(self) -> None:
        await self._follow()
        if self._chain.voters.term != self._first_term:
            raise StateError(_lost(self._chain.restart))

    async def _refuse(self, wanted: int, or_earlier: bool) -> NoReturn:
        head, rounds = self.head, [past.round for past in await self.states()]
        await self._refuse_if_overtaken()
        last = self._chain.restart
        cause = f"no peer that answers can restore round {wanted}{' or an earlier one' * or_earlier}"
        if wanted >= head:
            cause = f"the run stands at round {head}, so it cannot go back to round {wanted}"
        if last is not None and last.round < wanted <= last.round + last.undoes:
            cause += f". A rollback to round {last.round} has given up the earlier round {wanted} for good"
        nearest = [*[each for each in rounds if each < wanted][-1:], *[each for each in rounds if each > wanted][:1]]
        remedy = f"The nearest: {', '.join(f'--round {each}' for each in nearest)}" if nearest else "None can be had"
        raise StateError(f"{cause}. {remedy}. Nothing was changed")

    def _may_vote(self, peer: PeerId) -> bool:
        """Whether a peer is dialable, stays, and is admitted by the newest rules."""
        entry, status = self._announced.get(peer), self._chain.donors.get(peer)
        if entry is None or status is None or status.phase == BOOTSTRAP or entry.phase in ("leaving", "finished"):
            return False
        signed = passports.decode(entry.passport)
        is_banned = self._chain.end.rules.revoked.withdraws(signed)
        return entry.dialable and not is_banned and isinstance(self._run.rules.admit(signed, peer, entry.at), Admitted)

    def _rank(self, peer: PeerId) -> tuple[bool, bool, int, PeerId]:
        """Admitted peers come first, then auxiliary ones, then those with the longer service."""
        served = dict(self._chain.end.voter_set.service).get(peer, 0)
        return self._entrance.member(peer) == OPEN_MEMBER, self._announced[peer].phase != "auxiliary", -served, peer

    def _read(self, answer: wire.Frame | None) -> Restart | None:
        with suppress(ProtocolError):
            return read_restarts(answer.documents, self._run) if isinstance(answer, wire.RestartsAre) else None
        return None


def _lost(winner: Restart | None) -> str:
    if winner is None:
        return "the voter follows another restart, so this rollback was not made: `tapestry watch` shows the run"
    kind = "rollback" if winner.undoes else "restart"
    return (
        f"another {kind} has won (term {winner.term}): the run goes on after round {winner.round}, and not where this "
        "command asked. `tapestry run rollback` without a round lists what can be restored now"
    )
