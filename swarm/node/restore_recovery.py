"""Notices that a peer's state folder is an older copy, such as a backup, and makes it safe for the peer to go on.

Such a peer has forgotten what it has signed and sent since. There are two signs of that: a tree head that a notary
keeps and that the ledger does not match, and this peer's entry in the record of a round that the folder never reached.
Both bear its own signature, so nobody can talk it into a gap, except that a volunteer's entry may rest on the leader's
word. Notaries of releases before 0.11 return no heads, which leaves the records.

The peer declares the gap in its ledger (`swarm.sovereignty.gaps`), and then recovers before it enters any round:

    votes      It may have voted in the open round. So a voter waits until all other voters have confirmed that none has
               committed that round, and then skips the attempts that they have reached. If one stays silent, it waits
               until the others have committed the round without it. A peer without a vote waits for one voter's word,
               because in its old records it cannot see the open round, nor whether it votes there.
    updates    It drops its residual. Under secure sums the open round counts as spent, so it signs no list and reveals
               no mask there. The built-in trainer also reshuffles its text, so that it does not remake a lost update.
    privacy    Its trainer is told how many private steps are lost, and charges them to its account again.

This has limits. A copy from the peer's very last round shows neither sign, a witness notices nothing, and a peer that
reaches nobody at its start may join one attempt before it notices. A run's shared text and a cluster's job are not
reshuffled. Privacy that was spent in rounds which a rollback has since undone is on no record, so it is not charged.
"""

import asyncio
from collections.abc import Awaitable, Callable, Set
from contextlib import suppress

from msgspec.structs import replace

from swarm import events
from swarm.chain.compact_entries import peers_in
from swarm.chain.position import last_round
from swarm.chain.records import value_in
from swarm.chain.voter_set import sample_peers
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.reporting.ledger_exchange import MAX_NOTARIES_PER_ROUND, EvidenceExchange
from swarm.node.training.messages import Restore
from swarm.node.training.spending import WATERMARK_FILE, find_lost_privacy
from swarm.round.context import Context
from swarm.round.monitoring.polling import ask_status
from swarm.round.replica import MAX_ATTEMPT
from swarm.round.timing import handover
from swarm.storage.restores import read_restores, save_restores
from swarm.storage.store import Store

_POLL_S = 2.0
_MAX_ASK_INTERVAL_S = 60.0
_REMIND_EVERY_POLLS = 150
_MAX_CHARGED_ATTEMPTS = 8
"""Voters keep counting attempts during an outage, and may lie about them. Neither may use up a privacy budget."""
_NO_WAY_ON = "If that cannot happen, the founders must use `tapestry run recover`"


class RestoreRecovery:
    """One peer's watch for signs of a restore, and its recovery. Methods raise `StateError` if the disk fails."""

    def __init__(self, evidence: EvidenceExchange, store: Store) -> None:
        """Note how far the state folder has got. This must precede any catching up."""
        self._evidence = evidence
        self._store = store
        self._folder = evidence.folder
        self._restores = read_restores(self._folder)
        evidence.set_gaps(self._restores.gaps)
        # A restored peer would use the numbers of lost receipts again.
        evidence.signs_receipts = False

        last_stored_round = last_round(lambda number: store.load_record(number) is not None)
        # A peer joins a round only once it has stored the record before it.
        self._checked_round = max(last_stored_round, evidence.signed_round) + 1
        """The last round in whose record a join of this peer is no sign of a restore."""
        self._attempted_rounds: set[int] = set()
        """The rounds that this process has entered, until one of them is committed."""
        self._has_taken_part = False
        self._has_notary_answered = False

    def see(self, event: events.AnyEvent) -> None:
        """Follow this process's own rounds."""
        if isinstance(event, events.AttemptStarted) and not self._has_taken_part:
            self._attempted_rounds.add(event.round)

    @property
    def for_trainer(self) -> Restore | None:
        """What the trainer has to know about the newest restore, if there was one."""
        if not self._restores.gaps:
            return None
        return Restore(round(self._restores.gaps[-1].until_s * 1000), self._restores.privacy)

    async def check_and_recover(self, ctx: Context, catch_up: Callable[[], Awaitable[None]]) -> None:
        """Look for signs of a restore, and return once this peer may enter rounds."""
        await self._ask_notaries(ctx)
        await self._declare_gap_if_any(ctx)
        self._evidence.signs_receipts = True
        if not self._restores.is_recovering or handover.is_over(ctx):
            return

        lost_round, attempts = await self._wait_until_votes_are_safe(ctx, catch_up)
        self._store.drop_residual()
        if ctx.run.secure is not None:
            await ctx.aggregator.masks.spend_before_start(lost_round)

        # After its last known round, the peer may have sent an update in the next one, and in each attempt at that.
        next_round = min(ctx.round, self._restores.gaps[-1].last_round + 1)
        last_sending_round = next_round + min(attempts, _MAX_CHARGED_ATTEMPTS)
        round_steps = ctx.run.charter.training.round_steps
        privacy = await asyncio.to_thread(
            find_lost_privacy, self._store.load_record, ctx.head.round, ctx.me, last_sending_round, round_steps
        )
        self._restores = replace(self._restores, is_recovering=False, privacy=privacy)
        save_restores(self._folder, self._restores)
        self._checked_round = ctx.round  # The lost process may have joined any round up to this one.

    async def keep_watching(self, ctx: Context) -> None:
        """Look for signs that were out of reach at the start, until cancelled.

        Raises:
            StateError: There is one. The peer has to start again, because only then can its trainer recover too.
        """
        ask_interval_s = _POLL_S
        since_asked_s = 0.0
        while True:
            if self._has_taken_part:
                await self._evidence.has_lost_head.wait()  # From now on, each round's exchange of heads would tell.
            else:
                await asyncio.sleep(_POLL_S)
                since_asked_s += _POLL_S
            if not self._has_notary_answered and since_asked_s >= ask_interval_s:
                since_asked_s = 0.0
                ask_interval_s = min(2 * ask_interval_s, _MAX_ASK_INTERVAL_S)
                await self._ask_notaries(ctx)

            if await self._declare_gap_if_any(ctx):
                raise StateError(
                    f"{self._folder} is an older copy, such as a backup, as this peer has only now learnt from others. "
                    "The gap in its ledger is on record: start it again with the same command, and it recovers"
                )
            self._has_taken_part = self._has_taken_part or ctx.head.round in self._attempted_rounds

    # --- noticing -----------------------------------------------------------------------------------------------------

    async def _ask_notaries(self, ctx: Context) -> None:
        """Ask the peers that are likeliest to keep this peer's heads for the newest one."""
        voters = sorted(ctx.voter_set.voters - ctx.voter_set.undialable - {ctx.me})
        announced = {peer for peer, announcement in ctx.peer.announced().items() if announcement.dialable}
        others = sorted(announced.union(ctx.peer.seeds) - {ctx.me, *voters})
        notaries = sample_peers(voters, MAX_NOTARIES_PER_ROUND, ctx.me)
        notaries = [*notaries, *sample_peers(others, MAX_NOTARIES_PER_ROUND - len(notaries), ctx.me)]
        if await self._evidence.ask_for_own_heads(ctx.peer.caller, notaries):
            self._has_notary_answered = True

    async def _declare_gap_if_any(self, ctx: Context) -> bool:
        """Record a gap if a notary's head or a record proves one that is not on record yet, and return whether so."""
        joined_round = 0
        if not self._has_taken_part and ctx.head.round > self._checked_round:
            unchecked = range(self._checked_round + 1, ctx.head.round + 1)
            self._checked_round = ctx.head.round
            trusts_compact = self._trusts_compact_entries(ctx)
            joined_round = await asyncio.to_thread(self._find_forgotten_join, ctx.me, unchecked, trusts_compact)
        # The records that follow a gap may arrive only after it was declared, and are then no sign of another.
        if self._restores.is_recovering:
            joined_round = 0
        if not joined_round and not self._evidence.has_lost_head.is_set():
            return False

        gap = await self._evidence.declare_gap(joined_round)
        self._restores = replace(self._restores, gaps=(*self._restores.gaps, gap), is_recovering=True)
        save_restores(self._folder, self._restores)
        ctx.sink(
            events.LedgerGapRecorded(
                kept_entries=gap.kept_entries,
                signed_entries=gap.signed_entries,
                first_round=gap.first_round,
                last_round=gap.last_round,
                description=gap.description,
            )
        )
        return True

    def _trusts_compact_entries(self, ctx: Context) -> bool:
        """Return whether an unsigned roster entry, which a leader can make up, counts as a sign of a restore.

        Members and peers with a privacy budget have their signed joins in the records, so they need no such sign.
        """
        is_volunteer = ctx.peer.passport.signed().payload.member == OPEN_MEMBER
        return is_volunteer and not (self._folder / WATERMARK_FILE).exists()

    def _find_forgotten_join(self, me: PeerId, rounds: range, trusts_compact: bool) -> int:
        """Return the last of these rounds that an earlier process of this peer has joined, or 0 if there is none."""
        for number in reversed(rounds):
            if number in self._attempted_rounds:
                continue
            if _lists_peer(self._store.load_record(number), me, trusts_compact):
                return number
        return 0

    # --- recovering ---------------------------------------------------------------------------------------------------

    async def _wait_until_votes_are_safe(
        self, ctx: Context, catch_up: Callable[[], Awaitable[None]]
    ) -> tuple[int, int]:
        """Wait until this peer has the newest round, and no forgotten vote can matter any more.

        Returns:
            The last round in which this peer may have signed something, and the attempts that it has had so far.
        """
        confirmed_round = None  # a round that a quorum of the other voters has confirmed to be open
        polls = 0
        while True:
            if confirmed_round is not None and ctx.head.round >= confirmed_round:
                break
            # A restart overrules all earlier votes, and a halted peer casts none before it.
            if ctx.replica.is_restart_due or ctx.replica.is_halted or handover.is_over(ctx):
                break

            others = ctx.voter_set.voters - {ctx.me}
            statuses = await _ask_statuses(ctx, sorted(others))
            is_behind = self._lacks_rounds(ctx) or any(status.head > ctx.head.round for status in statuses.values())
            # If no other voter answers, because there is none or all have been replaced, other peers may be ahead.
            if is_behind or not statuses:
                await catch_up()
                others = ctx.voter_set.voters - {ctx.me}
            # A voter that is still ahead, or claims to be, has not confirmed that the round is open.
            level = {peer: status for peer, status in statuses.items() if peer in others and status.head < ctx.round}

            if not ctx.is_voter and level and not self._lacks_rounds(ctx):
                break
            if ctx.is_voter and level.keys() == others and not self._lacks_rounds(ctx):
                return ctx.round, await _skip_reached_attempts(ctx, list(level.values()))
            if confirmed_round is None and ctx.voter_set.has_quorum(level):
                confirmed_round = ctx.round

            if polls % _REMIND_EVERY_POLLS == 1:
                self._report_wait(ctx, silent=others - level.keys())
            polls += 1
            await asyncio.sleep(_POLL_S)
        return confirmed_round or ctx.round, 0

    def _report_wait(self, ctx: Context, silent: Set[PeerId]) -> None:
        names = ", ".join(sorted(silent))
        if not silent:
            wait = f"takes no part until it has round {self._restores.gaps[-1].last_round} back"
        elif ctx.is_voter:
            wait = f"may not vote until it has heard from {names}, or a round is committed without it"
        else:
            wait = f"takes no part until it has the newest round from one of the voters {names}"
        ctx.sink(events.Note(text=f"after the restore, this peer {wait}. {_NO_WAY_ON}", is_warning=True))

    def _lacks_rounds(self, ctx: Context) -> bool:
        """Return whether the newest gap proves that rounds were committed which this peer does not have yet."""
        # Rounds are numbered anew after a restart, so only before the first one does the gap prove any missing.
        return ctx.head.round < self._restores.gaps[-1].last_round and not ctx.voter_set.term


def _lists_peer(record: bytes | None, peer: PeerId, trusts_compact: bool) -> bool:
    """Return whether a stored record has a peer in its roster. A missing or damaged one has none."""
    with suppress(ProtocolError):
        roster = wire.decode(value_in(record or b"").roster.payload, wire.Roster)
        has_signed_join = any(join.author == peer for join in roster.joins)
        return has_signed_join or (trusts_compact and peer in peers_in(roster.short_seats))
    return False


async def _ask_statuses(ctx: Context, voters: list[PeerId]) -> dict[PeerId, wire.Status]:
    """Return the statuses of those voters that give a usable one."""
    statuses = await asyncio.gather(*(ask_status(ctx, voter) for voter in voters))
    answers = zip(voters, statuses, strict=True)
    return {voter: status for voter, status in answers if status is not None and status.head >= 0}


async def _skip_reached_attempts(ctx: Context, statuses: list[wire.Status]) -> int:
    """Promise a ballot after all those in which this peer may have voted, and return the number of those."""
    in_open_round = [status for status in statuses if status.head == ctx.head.round]
    attempts = sorted((max(status.attempt, status.promised_attempt) for status in in_open_round), reverse=True)
    # An attempt gets to its votes only with a quorum, so the highest claims, which may be lies, can be ignored.
    credible = attempts[ctx.voter_set.faults :]
    reached = max(0, min(credible[0], MAX_ATTEMPT - 1)) if credible else 0
    if reached:
        await ctx.replica.acceptor.promise(ctx.round, ctx.ballot(reached + 1))
    return reached
