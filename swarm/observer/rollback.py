"""Plans and delivers a rollback, which takes a run back to the state of a past round. This is `tapestry run rollback`.

A rollback is a kind of *restart*: a document, signed by the founders, that names the last record that counts and the
voters of the next round. Each restart has a number, its *term*, and the highest term wins. An *epoch* is a version of
the rules, which each amendment raises by one.

The founder need not run a peer, but some peer, the *holder*, must be able to restore the state from its checkpoints. It
follows the restart first, and the others download the state from it. That works even if it cannot be dialled, because
relays and its own connections lead to it. The restart names the voters of just one round, whose record names the next:

- Normally, that is a single peer, so that no outage of others can hold up the rollback. It is the holder itself if that
  can be dialled, because nobody then has to download anything before the rollback is committed.
- A run that tolerates faulty members gets a voter of each member, because a single one could keep the vote for itself.

`swarm.node.rollbacks` has the peers' side.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum, auto
from itertools import cycle
from typing import NoReturn

from msgspec.structs import replace

from swarm.chain.absent_voters import is_still_admitted
from swarm.chain.held_out import loss_near
from swarm.chain.link_times import transfer_s
from swarm.chain.position import stored_digest
from swarm.chain.records import Decided
from swarm.chain.restarts import ballot_term, next_term, read_restart, read_restarts
from swarm.chain.roster import Roster
from swarm.chain.voter_set import sample_peers
from swarm.chain.withdrawals import trace_withdrawals
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, may_vote
from swarm.charter.epochs import Rules, decode
from swarm.charter.manifest import Training
from swarm.charter.restart import Restart, Retraining, new_restart
from swarm.charter.rules import OPEN_MEMBER
from swarm.charter.withdrawal import MAX_LISTED, Withdrawal
from swarm.clock import monotonic_s, unix_s
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.nat.relay import MAX_JOINED_PER_PEER
from swarm.net.transport import StreamLostError
from swarm.observer.entrance import Entrance
from swarm.observer.restart_documents import can_supply, listed_by_rollback, omitted_by_restart
from swarm.observer.restorable import RestorableState, ask_for_states, restore_limit_s
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.storage.document_files import describe_document
from swarm.storage.documents import DocumentStore
from swarm.storage.stored_chain import Archive
from swarm.storage.tokens import TokensOnRecord
from swarm.sync.records import fetch_records, peer_record_source
from swarm.sync.survey import offers_initial_state

_MAX_OFFERS = 100_000
"""The number of states that are read from one holder's list."""
_MAX_ASKED = 32
"""The number of dialable peers that are asked for the chain."""
_MAX_HOLDERS = 8
"""The number of dialable peers that are asked for their states, and also for documents and rival restarts."""
_MAX_UNDIALABLE = 64
"""The number of members' peers that are asked for their states although they cannot be dialled."""
_RELAYED_AT_ONCE = MAX_JOINED_PER_PEER // 2
"""They may all use the same relay, which refuses more streams than its limit, and counts closed ones for a moment."""
_PAUSE_S = 1.0
_RETURN_S = 15.0
"""The time that a peer which has just been restarted gets to announce itself, and to reach its relays."""
_COMMIT_S = 120.0
"""The time that the first record may take, beyond the length of a round and the restoring of the state."""
_UNCHANGED = "Nothing was changed"


@dataclass(frozen=True)
class StateFigures:
    """The number of tokens and the held-out loss of a state, according to the records."""

    tokens: int
    held_out: float | None
    held_out_round: int | None
    """The nearest round whose loss was measured."""


class GoneError(StateError):
    """A peer could restore a state when the rollback was planned, but none that answers can now."""


class _OfferOutcome(Enum):
    """What has become of the offer of a restart to one peer."""

    TAKEN = auto()
    NO_STATE = auto()
    NO_ANSWER = auto()


def estimate_retraining_s(training: Training, rounds: int, age_s: float) -> float:
    """Estimate the time to repeat the last `rounds` rounds, of which the first began `age_s` ago."""
    if not training.round_seconds:
        return age_s  # They will take as long as they did the first time, which includes any pauses.
    planned_s = rounds * training.round_seconds
    # Slow peers extend timed rounds. A greater age includes a rest or a pause, and says nothing about the pace.
    if planned_s < age_s <= rounds * training.longest_round_s:
        return age_s
    return planned_s


class Rollback:
    """A command's session with a run that it rolls back.

    Call `refresh` first. Then either list the `states`, or have the founders sign the restart of `plan`, and `deliver`
    it.
    """

    def __init__(
        self, entrance: Entrance, report: Callable[[str], None], first_holders: Collection[PeerId] = ()
    ) -> None:
        """Prepare the visit.

        Args:
            report: receives the current activity, for a progress display.
            first_holders: peers that are known to keep the wanted state, and are therefore awaited and preferred.
        """
        self._first_holders = frozenset(first_holders)
        self._ages_s: dict[int, float] = {}
        """The ages that holders have given for their states, by round."""
        self._run = entrance.run
        self._entrance = entrance
        self._announced = entrance.announcements
        self._report = report
        self._chain = VisitorChain(self._run.genesis, entrance.caller, report, entrance.records)
        self._peers_to_ask: list[PeerId] = []
        self._other_present: set[PeerId] = set()
        """The peers that have answered, although they are not asked for the chain."""
        self._relay_slots = asyncio.Semaphore(_RELAYED_AT_ONCE)
        self._documents = DocumentStore(self._run.genesis.rules)
        """The log and the requests, which the new voters must have."""
        self._first_term: int | None = None
        """The run's term when the visit began. If it changes, another restart has overtaken this one."""

    @property
    def head(self) -> int:
        """The last verified round."""
        return self._chain.end.round

    @property
    def rules(self) -> Rules:
        """The rules under all the documents that the peers hold."""
        return self._run.rules

    @property
    def is_finishing(self) -> bool:
        """Whether the newest rules have a final round."""
        return self._run.charter.run.final_rounds > 0

    @property
    def finish_from(self) -> int:
        """The round in which the run's final rounds have begun, or would if the next record set an end."""
        return self._chain.end.rules.finish_from or self.head + 1

    @property
    def witnesses(self) -> frozenset[PeerId]:
        """The run's witnesses after the last verified round."""
        return self._chain.end.voter_set.witnesses

    @property
    def peak_lr(self) -> float:
        """The peak learning rate under the newest rules."""
        return self._run.charter.training.inner_lr

    def peak_lr_in(self, round_number: int) -> float:
        """Return the peak learning rate with which a round's updates were trained.

        That is the rate after the previous round, because an amendment in this round's record came too late.
        """
        return self._chain.position(max(0, round_number - 1)).rules.charter.training.inner_lr

    async def refresh(self) -> None:
        """Verify the chain, and collect the bans and amendments. Raises NetworkError if no peer answers."""
        await self._wait_for_first_holders()
        dialable = [peer for peer, announcement in self._announced.items() if announcement.dialable]
        furthest = sorted(self._announced, key=lambda peer: self._announced[peer].round)[-1:]
        self._peers_to_ask = [*self._entrance.seeds, *furthest, *sorted(dialable, key=self._rank)[:_MAX_ASKED]]
        self._report("asking the run's peers")
        await self._update_chain()
        if not self.witnesses.issubset(self._peers_to_ask):
            self._peers_to_ask += self.witnesses
            await self._update_chain()
        if self._first_term is None:
            self._first_term = self._chain.voters.term
        await self._collect_documents()

        # Volunteers are left out, because the whole run would wait for one that claims a state and does not give it.
        undialable = [peer for peer in self._announced if not (self._is_dialable(peer) or self._is_volunteer(peer))]
        self._other_present = await self._find_present(sorted(undialable, key=self._rank)[:_MAX_UNDIALABLE])

    async def states(self, newest_until: int | None = None) -> list[RestorableState]:
        """Return the states that can be restored, oldest first. Raises NetworkError if no peer could vote on one.

        Args:
            newest_until: if given, each holder is asked only for its newest state up to this round, which saves it
                much reading.
        """
        holders = self._possible_holders()
        if not any(map(self._is_dialable, holders)):
            await self._refuse_if_overtaken()
            peer = "admitted peer" if self._run.charter.is_public else "peer"
            raise NetworkError(
                f"no {peer} that others can dial answers with the model: start the run's auxiliary peer, or another "
                "one with an open port"
            )
        last_round = self.head - 1 if newest_until is None else min(newest_until, self.head - 1)
        if last_round < 0:
            return []

        self._report("peers check their checkpoints against the records")
        max_offers = _MAX_OFFERS if newest_until is None else 1
        answers = await asyncio.gather(*(self._states_of(holder, last_round, max_offers) for holder in holders))
        by_round: dict[int, RestorableState] = {}
        for offered_states in answers:
            for state in offered_states:
                by_round.setdefault(state.round, state)  # the best-ranked holder wins

        if 0 not in by_round:  # any voter can fetch the initial weights from a bootstrap node that does not vote
            nodes = [peer for peer, status in self._chain.source_peers.items() if status.phase == BOOTSTRAP]
            if await offers_initial_state(self._run, self._entrance.caller, nodes, restore_limit_s(self._run)):
                by_round[0] = RestorableState(0, holders[0], None)
        self._ages_s |= {number: state.age_s for number, state in by_round.items() if state.age_s is not None}
        return [by_round[number] for number in sorted(by_round)]

    def figures(self, rounds: Sequence[int]) -> dict[int, StateFigures]:
        """Return the tokens and the held-out loss after each of these rounds."""
        self._report("counting the tokens on record")
        chain = self._chain
        archive = Archive(self._run.genesis, chain.stored.store)
        token_counter = TokensOnRecord(self._run.genesis.charter, chain.record)

        def roster_of(number: int) -> Roster | None:
            return None if chain.record(number) is None else archive.roster(number)

        figures: dict[int, StateFigures] = {}
        for number in sorted(rounds):  # in ascending order, so that each record is counted only once
            measured = loss_near(roster_of, number, self._run.fragments.count)
            measured_round, loss = (None, None) if measured is None else measured
            record_digest = stored_digest(chain.record, number) or b""
            figures[number] = StateFigures(token_counter.at(number, record_digest), loss, measured_round)
        return figures

    def open_withdrawals(self) -> dict[Withdrawal, int]:
        """Return the members' withdrawals whose data is still in the model, each with the first affected round."""
        if not self.rules.revoked.withdrawals:
            return {}
        head = self.head
        chain = self._chain
        traced = trace_withdrawals(self._run.genesis, lambda number: chain.record(number) if number <= head else None)
        on_record = {entry.withdrawal: entry.first_affected for entry in traced}

        first_rounds: dict[Withdrawal, int] = {}
        for revocation in self.rules.revoked.withdrawals:
            withdrawal = revocation.data
            assert withdrawal is not None, "it is a withdrawal"
            first_round = on_record.get(withdrawal, withdrawal.first_round)
            if 0 < first_round <= head:
                first_rounds[withdrawal] = first_round
        return first_rounds

    def cost_of(self, round_number: int) -> tuple[int, int]:
        """Return the tokens that a rollback to a planned round gives up, and roughly the seconds to train as many."""
        figures = self.figures([round_number, self.head])
        tokens = figures[self.head].tokens - figures[round_number].tokens
        charter = self._run.charter
        run_age_s = max(0.0, unix_s() - charter.run.created)
        age_s = self._ages_s.get(round_number, run_age_s)
        return tokens, round(estimate_retraining_s(charter.training, self.head - round_number, age_s))

    async def plan(self, wanted: int, *, or_earlier: bool = False) -> Restart:
        """Return the unsigned restart from round `wanted`, or with `or_earlier`, from the newest state up to it.

        Raises:
            StateError: no peer can restore such a state, or another restart has come in the meantime.
        """
        states = await self.states(newest_until=wanted) if wanted < self.head else []
        is_available = bool(states) and (or_earlier or states[-1].round == wanted)
        if not is_available:
            await self._refuse_unavailable(wanted, or_earlier=or_earlier)

        chain = self._chain
        state = states[-1]
        voters = self._choose_voters(state.holder)
        restart = new_restart(
            self._run.genesis.charter,
            term=next_term(self._run, chain.voters.term),
            round_number=state.round,
            record=chain.position(state.round).digest.hex(),
            voting_peers=[(member, peer) for peer, member in voters.items()],
            witnesses=sorted(self.witnesses.intersection(chain.source_peers).difference(voters)),
        )
        # The restart names the newest epoch, so that amendments in the undone rounds apply again at once.
        last_restart_epoch = 0 if chain.restart is None else chain.restart.epoch
        epoch = max(chain.end.rules.epoch, last_restart_epoch)
        retraining = self._retraining_from(state.round)
        undoes = chain.end.round - state.round
        finish_from = self._finish_from_after(retraining)
        documents = listed_by_rollback(self._documents, chain.position(state.round).rules)
        return replace(
            restart, undoes=undoes, epoch=epoch, retraining=retraining, finish_from=finish_from, documents=documents
        )

    def _finish_from_after(self, retraining: Retraining | None) -> int:
        """Return a rollback's `finish_from`. Only a retraining has one, and keeps it through further rollbacks."""
        interrupted = self._chain.pending_restart
        if interrupted is not None and interrupted.finish_from:
            return interrupted.finish_from
        is_retraining = retraining is not None or self._chain.end.is_finish_postponed
        return self.finish_from if is_retraining else 0

    def _choose_voters(self, holder: PeerId) -> dict[PeerId, str]:
        """Return the voters of the round after the rollback, each with its member. A holder among them comes first."""
        candidates = sorted(self._participants(), key=lambda peer: (not self._is_dialable(peer), peer != holder))
        if not self._run.charter.quorum.faults:
            return {candidates[0]: self._entrance.member_of(candidates[0])}

        peer_of: dict[str, PeerId] = {}
        for peer in candidates:
            peer_of.setdefault(self._entrance.member_of(peer), peer)
        # A member that is offline keeps its vote, as in any other round. Fewer voters might tolerate no fault.
        current = self._chain.voters
        passport_of = {passport.payload.peer_id: passport for passport in current.passports}
        for peer, member in sorted(current.members):
            if member != OPEN_MEMBER and is_still_admitted(self.rules, peer, member, passport_of.get(peer)):
                peer_of.setdefault(member, peer)

        member_of = {peer: member for member, peer in peer_of.items()}
        return {peer: member_of[peer] for peer in sorted(member_of, key=lambda peer: (peer != holder, peer))}

    def _retraining_from(self, round_number: int) -> Retraining | None:
        """Return the purpose and the cost of a rollback to this round, if it undoes any withdrawn data."""
        undone = {withdrawal.id for withdrawal, first in self.open_withdrawals().items() if first > round_number}
        if not undone:
            return None
        tokens, seconds = self.cost_of(round_number)
        return Retraining(withdrawals=tuple(sorted(undone))[:MAX_LISTED], tokens=tokens, seconds=seconds)

    async def deliver(self, document: bytes) -> int:
        """Put a signed rollback in force, and return the first round that the run has committed on top of it.

        Raises:
            StateError: another restart has won, an amendment is newer, or the state is gone (`GoneError`).
            NetworkError: the voters or the holder do not answer, or nothing is committed.
        """
        restart = read_restart(document, self._run)
        self._other_present |= await self._find_present(set(restart.peers) - self._present)
        if not self._can_commit(restart):
            await self._refuse_if_overtaken()
            raise NetworkError(self._describe_missing_voters(restart))
        epoch = self._chain.end.rules.epoch
        if epoch > restart.epoch:  # after the rollback, that amendment would wait for its `from_round` again
            raise StateError(f"epoch {epoch} has begun since this rollback was planned. {_UNCHANGED}: begin it again")
        self._refuse_if_it_omits_a_decision(restart)

        # The other peers hear of the rollback only after a holder has restored the state.
        holder = await self._hand_to_holder(restart, document)
        push = wire.PushRestarts((document,))
        await asyncio.gather(*(self._entrance.ask(peer, push, wire.Missing) for peer in self._chain.source_peers))
        return await self._wait_for_first_record(restart, document, holder)

    def _refuse_if_it_omits_a_decision(self, restart: Restart) -> None:
        """Raise StateError if the rules would change, because of a decision that was recorded after the planning."""
        restored_rules = self._chain.position(min(restart.round, self.head)).rules
        omitted = omitted_by_restart(self._documents, restored_rules, restart.documents)
        if omitted:
            decision = describe_document(decode(omitted[0]), self.rules)
            raise StateError(f"this rollback would undo a later decision ({decision}). {_UNCHANGED}: begin it again")
        if not can_supply(self._documents, restored_rules, restart.documents):
            raise StateError(f"this rollback lists a decision that no peer has. {_UNCHANGED}: begin it again")

    def _can_commit(self, restart: Restart, without: Collection[PeerId] = ()) -> bool:
        """Return whether those of a restart's voters that answer have a quorum, and a peer that can lead."""
        peers = set(self._participants()).intersection(restart.peers).difference(without)
        voter_set = self._chain.voters_under(restart)
        return any(map(self._is_dialable, peers)) and voter_set.has_quorum(
            peers | (voter_set.witnesses & self._present)
        )

    def _describe_missing_voters(self, restart: Restart) -> str:
        missing = set(restart.peers).difference(self._participants()) | (set(restart.witnesses) - self._present)
        if not missing:
            return f"none of the rollback's voters can be dialled any more. {_UNCHANGED}: begin the rollback again"
        remedy = "Start them and type this command again, or else begin the rollback again"
        if len(restart.peers) > 1:
            remedy += " after `tapestry run recover`"
        names = ", ".join(sorted(missing))
        return f"the rollback needs voters that are away or banned: {names}. {_UNCHANGED}. {remedy}"

    async def _collect_documents(self) -> None:
        """Fetch the amendments and revocations from a few peers, and adopt the rules that the valid ones give."""
        sampled = sample_peers(sorted(self._chain.source_peers), _MAX_HOLDERS, self._entrance.caller.peer_id)
        self._documents = await self._entrance.read_documents(self._chain, {*sampled, *self._entrance.seeds})
        self._run = self._run.under(self._documents.newest)

    async def _wait_for_first_holders(self) -> None:
        """Wait briefly until the preferred holders answer. A withdrawal restarts them just before it plans."""
        deadline_s = monotonic_s() + _RETURN_S
        while monotonic_s() < deadline_s:
            announced = [peer for peer in self._first_holders if self._may_vote(peer)]
            if self._first_holders <= await self._find_present(announced):
                return
            self._report("waiting for the peers that keep the base")
            await asyncio.sleep(_PAUSE_S)
            await self._entrance.read_dht()

    async def _find_present(self, peers: Collection[PeerId]) -> set[PeerId]:
        """Return those of the peers that answer."""
        present: set[PeerId] = set()

        async def ask_status(peer: PeerId) -> None:
            async with self._slot_for(peer):
                if await self._entrance.ask(peer, wire.GetStatus(), wire.Status) is not None:
                    present.add(peer)

        await self._entrance.dial(peers)
        await asyncio.gather(*map(ask_status, sorted(peers)))
        return present

    def _slot_for(self, peer: PeerId) -> AbstractAsyncContextManager[None]:
        """Return the context in which to ask one of many peers, which makes relayed requests take turns."""
        return nullcontext() if self._is_dialable(peer) else self._relay_slots

    async def _hand_to_holder(self, restart: Restart, document: bytes) -> PeerId:
        """Have a peer restore the state and follow the restart, and return it. Raises as `deliver` does."""
        silent: list[PeerId] = []
        async with aclosing(self._likely_holders(restart)) as holders:
            async for holder in holders:
                outcome = await self._offer(holder, restart, document)
                if outcome is _OfferOutcome.TAKEN:
                    return holder
                if outcome is _OfferOutcome.NO_ANSWER:
                    silent.append(holder)
                if not self._can_commit(restart, without=silent):
                    break

        if silent:
            raise NetworkError(
                f"{silent[-1]} did not answer when it was asked to restore round {restart.round}: `tapestry watch` "
                "shows whether the run went back. If it did not, type this command again"
            )
        raise GoneError(
            f"no peer that answers can restore round {restart.round} any more. {_UNCHANGED}: if the peer that had it "
            "is stopped, start it and type this command again. Otherwise choose another round"
        )

    async def _likely_holders(self, restart: Restart) -> AsyncGenerator[PeerId]:
        """Yield the peers to offer a restart to. It names no holder, so any peer that has the state by now serves."""
        first_voter = restart.peers[0]
        if first_voter in self._participants():
            yield first_voter  # If this is the holder, the others need not check their checkpoints again.

        others = [peer for peer in self._possible_holders() if peer != first_voter]
        answers = await asyncio.gather(*(self._states_of(peer, restart.round, max_offers=1) for peer in others))
        for peer, states in zip(others, answers, strict=True):
            may_ask_bootstrap_node = restart.round == 0 and peer in restart.peers  # That keeps the initial weights.
            if may_ask_bootstrap_node or any(state.round == restart.round for state in states):
                yield peer

    async def _offer(self, peer: PeerId, restart: Restart, document: bytes) -> _OfferOutcome:
        """Ask a peer to restore the state and follow the restart. Raises StateError if another restart has won."""
        self._report(f"a peer restores round {restart.round}")
        await self._entrance.push_documents(self._documents, [peer])

        offer = wire.OfferRestart(document)
        expected = wire.RestartsAre | wire.Missing
        answer = None
        with suppress(StreamLostError, ProtocolError):
            limit_s = restore_limit_s(self._run)
            answer = await self._entrance.caller.ask(peer, offer, expected, wire.MAX_CONTROL_BYTES, limit_s)
        if isinstance(answer, wire.Missing):
            return _OfferOutcome.NO_STATE

        followed = self._restart_in(answer)
        if followed == restart:
            return _OfferOutcome.TAKEN
        if followed is not None and followed.term >= restart.term:
            raise StateError(_describe_winner(followed))
        return _OfferOutcome.NO_ANSWER

    async def _states_of(self, holder: PeerId, last_round: int, max_offers: int) -> list[RestorableState]:
        async with self._slot_for(holder):
            return await ask_for_states(
                self._entrance.caller,
                self._run,
                holder,
                last_round=last_round,
                max_offers=max_offers,
                load_record=self._chain.record,
                report=self._report,
            )

    async def _wait_for_first_record(self, restart: Restart, document: bytes, holder: PeerId) -> int:
        """Wait until the voters have committed a round after the rollback, and return its number."""
        self._report(
            f"waiting for the first record after round {restart.round}; the rollback stays if you press Ctrl+C"
        )
        entrance = self._entrance
        run = self._run
        downloads = len(set(restart.peers) - {holder})  # The holder's uplink may have to carry all of them.
        download_s = downloads * transfer_s(run.charter.deadlines, run.state_bytes)
        deadline_s = monotonic_s() + _COMMIT_S + run.charter.training.round_seconds + restore_limit_s(run) + download_s
        # The position from which the first new record has to continue.
        start = self._chain.position(restart.round).restarted(run.genesis, (document,))
        voters = cycle([peer for peer in restart.peers if peer in self._present])

        while monotonic_s() < deadline_s:
            await asyncio.sleep(_PAUSE_S)
            voter = next(voters)
            records: list[Decided] = []
            status = await entrance.ask(voter, wire.GetStatus(), wire.Status)
            if status is not None and status.term == start.voter_set.term:
                records = await fetch_records(
                    run.genesis, peer_record_source(entrance.caller, voter), start, start.round + 1
                )
                if restart.documents and not records:
                    # Only now does the voter prefer a listed request to a rival that it has got first.
                    await entrance.push_documents(self._documents, [voter])
            # A restart with a higher term would override even a committed rollback.
            await self._refuse_if_superseded(voter, start.voter_set.term)
            if records:
                return records[-1].value.round
        raise NetworkError(_describe_stall(restart, holder))

    async def _update_chain(self) -> None:
        await self._entrance.follow(self._chain, sorted(set(self._peers_to_ask)))

    async def _refuse_if_superseded(self, voter: PeerId, term: int) -> None:
        """Raise StateError if the voter or one of a few other peers knows a restart with a higher term."""
        salt = f"{monotonic_s()}"  # so that each call asks other peers
        others = sample_peers(sorted(self._chain.source_peers), _MAX_HOLDERS, salt)
        requests = (self._entrance.ask(peer, wire.GetRestarts(), wire.RestartsAre) for peer in {voter, *others})
        for answer in await asyncio.gather(*requests):
            other_restart = self._restart_in(answer)
            if other_restart is not None and ballot_term(self._run, other_restart) > term:
                raise StateError(_describe_winner(other_restart))

    async def _refuse_if_overtaken(self) -> None:
        """Raise StateError if another restart has come since the visit began."""
        await self._update_chain()
        if self._chain.voters.term != self._first_term:
            raise StateError(_describe_winner(self._chain.restart))

    async def _refuse_unavailable(self, wanted: int, *, or_earlier: bool) -> NoReturn:
        """Raise a StateError that says why a round cannot be restored, and names the nearest ones that can."""
        head = self.head
        rounds = [state.round for state in await self.states()]
        await self._refuse_if_overtaken()

        if wanted >= head:
            cause = f"the run stands at round {head}, so it cannot go back to round {wanted}"
        elif or_earlier:
            cause = f"no peer that answers can restore round {wanted} or an earlier one"
        else:
            cause = f"no peer that answers can restore round {wanted}"
        last_restart = self._chain.restart
        if last_restart is not None and last_restart.round < wanted <= last_restart.round + last_restart.undoes:
            cause += f". A rollback to round {last_restart.round} has given up the earlier round {wanted} for good"

        earlier = [number for number in rounds if number < wanted]
        later = [number for number in rounds if number > wanted]
        nearest = [f"--round {number}" for number in (*earlier[-1:], *later[:1])]
        remedy = f"The nearest: {', '.join(nearest)}" if nearest else "None can be had"
        raise StateError(f"{cause}. {remedy}. {_UNCHANGED}")

    @property
    def _present(self) -> set[PeerId]:
        """All nodes that answer."""
        return self._other_present.union(self._chain.source_peers)

    def _participants(self) -> list[PeerId]:
        """Return the peers that answer and could vote after the rollback, the best-ranked first."""
        return sorted(filter(self._may_vote, self._present), key=self._rank)

    def _possible_holders(self) -> list[PeerId]:
        """Return the peers to ask for their states. Dialable ones come first, because they need no relay."""
        # A base from before withdrawn data is old, so perhaps only one member still has it.
        max_dialable = _MAX_ASKED if self._first_holders or self.rules.revoked.withdrawals else _MAX_HOLDERS
        participants = self._participants()
        dialable = [peer for peer in participants if self._is_dialable(peer)]
        undialable = [peer for peer in participants if not (self._is_dialable(peer) or self._is_volunteer(peer))]
        return [*dialable[:max_dialable], *undialable]

    def _may_vote(self, peer: PeerId) -> bool:
        """Return whether a peer keeps the model, is not leaving, and may vote under the newest rules."""
        announcement = self._announced.get(peer)
        if announcement is None or announcement.phase in ("leaving", "finished"):
            return False
        status = self._chain.source_peers.get(peer)
        if status is not None and status.phase == BOOTSTRAP:
            return False

        passport = passports.decode(announcement.passport)
        is_banned = bool(self._chain.end.rules.revocation_reason(passport))
        if is_banned or not may_vote(self._run.charter, passport.payload.member):
            return False
        return isinstance(self._run.rules.admit(passport, peer, announcement.at), Admitted)

    def _is_dialable(self, peer: PeerId) -> bool:
        return peer in self._announced and self._announced[peer].dialable

    def _is_volunteer(self, peer: PeerId) -> bool:
        return self._entrance.member_of(peer) == OPEN_MEMBER

    def _rank(self, peer: PeerId) -> tuple[bool, bool, bool, int, PeerId]:
        """Return a sort key that prefers members' peers, then auxiliary ones, then those with more rounds served."""
        is_auxiliary = self._announced[peer].phase == "auxiliary"
        service = dict(self._chain.end.voter_set.service).get(peer, 0)
        return self._is_volunteer(peer), peer not in self._first_holders, not is_auxiliary, -service, peer

    def _restart_in(self, answer: wire.Frame | None) -> Restart | None:
        """Return the restart that a peer's answer shows, if it shows a valid one."""
        if not isinstance(answer, wire.RestartsAre):
            return None
        try:
            return read_restarts(answer.documents, self._run)
        except ProtocolError:
            return None


def _describe_stall(restart: Restart, holder: PeerId) -> str:
    """Return the message for a rollback that is in force, and on which no round has been committed in time."""
    text = (
        f"the peers have taken the rollback to round {restart.round}, and have committed nothing yet: see the screens "
        f"of its voters, {', '.join(restart.peers)}. If they are lost, `tapestry run recover` names others"
    )
    if restart.round == 0 or restart.peers == (holder,):
        return text
    first_round = restart.round
    return (
        f"{text}. They need the state from {holder}, and continue when it is back. If it is lost for good, "
        f"`tapestry run rollback --before {first_round}` goes further back"
    )


def _describe_winner(winner: Restart | None) -> str:
    """Return the message for a rollback that has lost to another restart, which may be unknown."""
    if winner is None:
        return "the voter follows another restart, so this rollback was not made: `tapestry watch` shows the run"
    kind = "rollback" if winner.undoes else "restart"
    return (
        f"another {kind} has won (term {winner.term}): the run resumes after round {winner.round}, and not where this "
        "command asked. `tapestry run rollback` without a round lists what can be restored now"
    )
