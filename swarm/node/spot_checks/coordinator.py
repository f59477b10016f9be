"""Audits trainers, on a member's auxiliary peer. It has their parts and the text, and borrows another trainer's device.

    1. In a round it keeps a few chunks of the peers that are due.
    2. It asks each of them for the sequences that it has trained on. It draws some, and controls from the same shards.
    3. A trainer at another address gets the parts and the shuffled sequences, and answers with gradients' cosines.
    4. The findings add up to a verdict (`evidence.py`), and this peer's joins put it on record (`swarm.chain.participant`).

The auditor is told neither whose parts it has, nor which sequences are claimed. No round waits for any of this.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple, Protocol

import numpy as np

from swarm import events
from swarm.chain.participant import (
    MIN_TRAINERS_FOR_CHECKS,
    Standing,
    Verdict,
    newest_verdicts,
    pack_verdicts,
    verdict_key,
)
from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer, StreamLostError
from swarm.node.spot_checks.trainer_side import (
    MAX_CLAIMED,
    TRANSFER_LIMIT_S,
    chunk_slices,
    claimed_rounds,
    max_sampled_chunks,
)
from swarm.node.spot_checks.verdicts import (
    KEPT_FINDINGS,
    SEQUENCES,
    Finding,
    decide_standing,
    find_decay_only_peers,
    make_findings,
    t_statistics,
)
from swarm.reduce.open_sums import KeepPart
from swarm.reduce.plan import ReducePlan
from swarm.round.context import Context
from swarm.sovereignty.permit import Permit
from swarm.vector.turns import in_thread

BUDGET_SHARE = 0.025
"""Of the trainers' time and of their bytes, audits take at most this."""
_MAX_SLOWDOWN = 8
"""An auditor that states a longer time must not use up the audits of hours."""
_AGAIN_ROUNDS, _FAILED_ROUNDS = 6, 18
"""A peer is due again so many rounds after a verdict."""
_AT_ONCE, _FIRST_AUDITS = 8, 2
_AUDITOR_ROUNDS, _LOOKS_A_ROUND = 6, 10
_IN_A_ROW = 3
"""A peer that gives no claim so often is a newcomer again. One that sends only weight decay so often has failed."""
_STATING_ALL = 2
"""Examiners that repeat all verdicts in each join. Further ones state only their news."""
_MAX_CASES = 4 * wire.MAX_PEERS


class ShardReader(Protocol):
    """The tokens of the run's shards, as bytes."""

    def shard_bytes(self, corpus: str, shard: int) -> int:
        """0 if this peer knows no such shard."""
        ...

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        """Raises OSError if the shard is not here."""
        ...


@dataclass
class _Case:
    """The audits of one peer since its last verdict."""

    due_round: int
    found: deque[Finding] = field(default_factory=lambda: deque[Finding](maxlen=KEPT_FINDINGS))
    waits_until: int = 0
    """While its audit is unanswered, a peer is not drawn again before this round."""
    silences: int = 0
    decays: int = 0
    rests_until: int = 0
    """A peer that could not audit is not asked again before this round."""

    @property
    def is_doubtful(self) -> bool:
        return self.decays > 0 or sum(each.t for each in self.found) < sum(each.expected_t for each in self.found) / 2


class _Sample(NamedTuple):
    """The parts that this peer keeps in one attempt, by seat and chunk, the most urgent seat first."""

    roster: Roster
    tokens: dict[PeerId, int]
    """Of the trainers in its group that have not failed."""
    chunks: tuple[int, ...]
    parts: dict[int, dict[int, bytes]]

    def whole(self) -> dict[PeerId, tuple[bytes, ...]]:
        came = (
            (self.roster.peers[participant], parts)
            for participant, parts in self.parts.items()
            if len(parts) == len(self.chunks)
        )
        return {peer: tuple(parts[chunk] for chunk in self.chunks) for peer, parts in came}


def spot_check_bytes(run: Run, chunks: int) -> float:
    text_bytes = wire.MAX_CHECKED_SEQUENCES * 4 * run.charter.training.sequence_length
    return wire.MAX_CHECKED_PEERS * chunks * run.part_bytes(0) + text_bytes


class SpotCheckCoordinator:
    """`swarm.round.aggregation.SpotChecker`. `run` lasts as long as the node."""

    def __init__(self, ctx: Context, text: ShardReader, random: Random) -> None:
        self._ctx, self._text, self._random = ctx, text, random
        self._cases = defaultdict[PeerId, _Case](lambda: _Case(ctx.round))
        self._verdicts: dict[bytes, Verdict] = {}
        self._sample: _Sample | None = None
        self._busy = set[PeerId]()
        """Auditors at work."""
        self._allowed = float(_FIRST_AUDITS)
        """Audits that the rounds so far have paid for."""
        self._last: Roster | None = None
        ctx.aggregator.spot_checks = self

    def verdicts(self) -> bytes | None:
        ctx = self._ctx
        if not (ctx.run.charter.weights.audited and self._has_text()):
            return None
        participants = () if (last := self._follow()) is None else last.participants
        before = [
            participant
            for participant in participants
            if participant.verdicts is not None and participant.peer < ctx.me
        ]
        stated = newest_verdicts(participant.verdicts for participant in before) if len(before) >= _STATING_ALL else {}
        keys = map(verdict_key, sorted({*(participant.peer for participant in participants), *ctx.peer.announced()}))
        return pack_verdicts({key: one for key in keys if (one := self._verdicts.get(key)) and one != stated.get(key)})

    def _has_text(self) -> bool:
        """A peer that has only fetched the tokenizer knows the shards too, but has none."""
        try:
            digests = [corpus.digest for corpus in self._ctx.run.charter.data.corpora]
            return any(self._text.shard_bytes(one, 0) and self._text.read_shard(one, 0, 0, 1) for one in digests)
        except OSError:
            return False

    def _follow(self) -> Roster | None:
        """Takes over the verdicts on record: those of other examiners, and its own from before a restart."""
        ctx, seen = self._ctx, 0 if self._last is None else self._last.round
        if ctx.head.round < seen:  # a rollback
            seen = 0
            self._cases.clear()
        for number in range(max(seen, ctx.head.round - ctx.run.kept_rounds) + 1, ctx.round):
            if (decided := self._committed(number)) is not None:
                self._last = decided.roster
                for key, stated in newest_verdicts(
                    participant.verdicts for participant in decided.roster.participants
                ).items():
                    self._verdicts[key] = max(stated, self._verdicts.pop(key, stated))
        while len(self._verdicts) > _MAX_CASES:
            del self._verdicts[next(iter(self._verdicts))]
        if len(self._cases) > _MAX_CASES:
            self._cases.clear()
        return self._last

    def _committed(self, round_number: int) -> Decided | None:
        with suppress(ProtocolError, StateError):  # the rounds report a damaged record
            return self._ctx.replica.archive.committed(round_number)

    def _standing(self, peer: PeerId) -> Standing:
        return self._verdicts.get(verdict_key(peer), Verdict()).standing

    # --- choosing -----------------------------------------------------------------------------------------------------

    def keeper(self, roster: Roster, plan: ReducePlan) -> KeepPart | None:
        ctx, own = self._ctx, roster.index[self._ctx.me]
        group = plan.neighbours(own)
        givers = [
            participant
            for participant in sorted(group)
            if roster.participants[participant].contributes and roster.participants[participant].tokens
        ]
        # One examiner sees all findings of a group, so verdicts come sooner than if several shared the work.
        examiners = (
            participant
            for participant in sorted(group)
            if roster.participants[participant].verdicts is not None and plan.owned(participant)
        )
        if len(givers) < MIN_TRAINERS_FOR_CHECKS or next(examiners, None) != own:
            return None
        chunks = self._random.sample(owned := plan.owned(own), min(len(owned), max_sampled_chunks(ctx.run)))
        self._random.shuffle(givers)
        givers.sort(key=lambda participant: self._cases[roster.peers[participant]].due_round)
        parts = {participant: dict[int, bytes]() for participant in givers[: 2 * _AT_ONCE * wire.MAX_CHECKED_PEERS]}
        tokens = {
            roster.peers[participant]: count
            for participant in givers
            if (count := roster.credited_tokens[roster.peers[participant]])
        }
        self._sample = _Sample(roster, tokens, tuple(sorted(chunks)), parts)

        def keep(chunk: int, participant: int, data: Buffer) -> None:
            if participant in parts and chunk in chunks:
                parts[participant][chunk] = bytes(data)

        return keep

    async def run(self) -> None:
        ctx = self._ctx
        async with asyncio.TaskGroup() as audits:
            while True:
                await ctx.inbox.changed.wait_within(self._look_s)
                if (sample := self._sample) is None or sample.roster.round > ctx.head.round:
                    continue
                self._sample, decided = None, self._committed(sample.roster.round)
                if decided is not None and decided.roster.digest == sample.roster.digest:
                    await self._screen(sample)
                    self._allowed = min(_AT_ONCE, self._allowed + self._paid_for(sample))
                    while self._allowed >= 1 and (drawn := self._draw(sample)):
                        self._allowed -= 1
                        audits.create_task(self._audit(sample, *drawn))

    async def _screen(self, sample: _Sample) -> None:
        run, parts = self._ctx.run, sample.whole()
        with suppress(StateError):  # the rounds report a broken disk
            weights = [self._ctx.head.base_N[at].copy() for at in chunk_slices(run, sample.roster.round, sample.chunks)]
            idle = await in_thread(find_decay_only_peers, run.codec, parts, weights)
            for peer, case in ((peer, self._cases[peer]) for peer in parts):
                case.decays = case.decays + 1 if peer in idle else 0
                if case.decays >= _IN_A_ROW:
                    self._close(peer, Standing.FAILED)

    @property
    def _look_s(self) -> float:
        return max(0.5, self._ctx.run.charter.training.round_seconds / _LOOKS_A_ROUND)

    def _paid_for(self, sample: _Sample) -> float:
        run = self._ctx.run.of_round(sample.roster.round)
        sequences = sum(sample.tokens.values()) / run.charter.training.sequence_length
        sent_bytes = len(sample.tokens) * (run.part_bytes_total + run.encoded_bytes_total)
        return BUDGET_SHARE * min(
            sequences / wire.MAX_CHECKED_SEQUENCES, sent_bytes / spot_check_bytes(run, len(sample.chunks))
        )

    def _household(self, roster: Roster, peer: PeerId) -> frozenset[PeerId]:
        """Peers at this machine's own address are its owner's, and each of them counts for itself."""
        if (site := roster.sites.get(peer)) == roster.sites.get(self._ctx.me):
            return frozenset({peer})
        return frozenset(other for other, its in roster.sites.items() if its == site)

    def _draw(self, sample: _Sample) -> tuple[PeerId, list[PeerId]] | None:
        """An auditor, and the peers for it. Fast trainers audit far more often, since their answers come sooner."""
        roster, cases = sample.roster, self._cases
        waiting = [peer for peer in sample.whole() if cases[peer].waits_until <= roster.round]
        if not waiting or cases[waiting[0]].due_round > roster.round:
            return None
        unfit = self._busy | self._household(roster, waiting[0])
        free = [peer for peer in sample.tokens if peer not in unfit and cases[peer].rests_until <= roster.round]
        heard = {peer for each in cases[waiting[0]].found for peer in each.household}
        # A peer that has missed a recent audit may be broken, and would waste this one.
        free = [peer for peer in free if not cases[peer].is_doubtful] or free
        if not (free := [peer for peer in free if peer not in heard] or free):
            return None
        auditor = self._random.choices(free, [sample.tokens[peer] ** 2 for peer in free])[0]
        home = self._household(roster, auditor)
        waiting = [peer for peer in waiting if peer not in home]
        peers = waiting[: wire.MAX_CHECKED_PEERS - 1]
        # The last place goes to a peer that is likely to pass, since only then does a failure count.
        peers += sorted(waiting[len(peers) :], key=lambda peer: (cases[peer].is_doubtful, -self._standing(peer)))[:1]
        if len(peers) < 2:
            return None
        self._busy.add(auditor)
        for peer in peers:
            cases[peer].waits_until = roster.round + (1 if cases[peer].is_doubtful else _AUDITOR_ROUNDS // 2)
        return auditor, peers

    # --- one audit ----------------------------------------------------------------------------------------------------

    async def _audit(self, sample: _Sample, auditor: PeerId, peers: Sequence[PeerId]) -> None:
        ctx, roster, found = self._ctx, sample.roster, list[Finding]()
        try:
            able, *claims = await asyncio.gather(*(self._claim(peer, roster.round) for peer in (auditor, *peers)))
            rosters = [one.roster for one in map(self._committed, claimed_rounds(ctx.run, roster.round)) if one]
            texts, tokens = dict[PeerId, list[tuple[str, bytes]]](), list[int]()
            for peer, claim in zip(peers, claims, strict=True):
                claimed = [one.participants[one.index[peer]].tokens for one in rosters if one.is_contributor(peer)]
                with suppress(OSError):  # this machine lacks a shard
                    seed = self._random.random()
                    if text := await in_thread(self._sequences, claim, claimed, Random(seed)):
                        texts[peer] = text
                        tokens.append(max(SEQUENCES * ctx.run.charter.training.sequence_length, sum(claimed)))
                    else:
                        self._take(peer, None)
            self._allowed += 1 - able.can_audit * len(texts) / wire.MAX_CHECKED_PEERS
            if able.can_audit and texts and (statistics := await self._statistics(sample, auditor, texts)):
                found = make_findings(self._household(roster, auditor), statistics, tokens)
            for peer, finding in zip(texts, found, strict=False):
                self._take(peer, finding)
            if texts and not found:
                self._cases[auditor].rests_until = ctx.round + _FAILED_ROUNDS
        finally:
            self._busy.discard(auditor)
            for peer in peers:
                self._cases[peer].waits_until = 0

    async def _claim(self, peer: PeerId, round_number: int) -> wire.Claim:
        caller, request = self._ctx.peer.caller, wire.GetClaim(round_number)
        return await caller.try_ask(peer, request, wire.Claim, wire.MAX_CLAIM_BYTES, TRANSFER_LIMIT_S) or wire.Claim()

    def _sequences(self, claim: wire.Claim, claimed: Sequence[int], random: Random) -> list[tuple[str, bytes]]:
        """Controls and then claimed sequences, each with its corpus; none for an empty claim. Raises OSError.

        Tokens on record that the claim does not list are drawn too, as random text. So they lower the peer's t.
        """
        charter = self._ctx.run.charter
        length, corpora = charter.training.sequence_length, {corpus.digest for corpus in charter.data.corpora}
        listed: dict[tuple[str, int, int], tuple[wire.Sequences, int, int]] = {}
        for read in (each for each in claim.read if each.corpus in corpora):
            end = self._text.shard_bytes(read.corpus, read.shard) // read.token_bytes - length
            listed |= {(read.corpus, read.shard, at // length): (read, at, end) for at in read.starts if at < end}
        if not (places := list(listed.values())):
            return []
        count = max(len(places), sum(min(MAX_CLAIMED, tokens // length) for tokens in claimed))
        drawn, found = random.sample(range(count), min(count, SEQUENCES)), list[tuple[str, bytes]]()
        for row, number in enumerate((drawn * SEQUENCES)[:SEQUENCES] + drawn):
            read, at, end = places[number % len(places)]
            at, size = at if row >= SEQUENCES and number < len(places) else random.randrange(end), read.token_bytes
            found.append((read.corpus, self._text.read_shard(read.corpus, read.shard, at * size, (length + 1) * size)))
        return found

    async def _statistics(
        self, sample: _Sample, auditor: PeerId, texts: dict[PeerId, list[tuple[str, bytes]]]
    ) -> list[float]:
        """Each peer's t by the auditor's answer; none if no valid answer comes in time."""
        ctx, rows = self._ctx, [row for text in texts.values() for row in text]
        caller, gate, order = ctx.peer.caller, ctx.peer.gate, self._random.sample(range(len(rows)), len(rows))
        opened = wire.OpenAudit(self._random.getrandbits(60), sample.roster.round, sample.chunks, len(texts), len(rows))
        roster, training = sample.roster, ctx.run.charter.training
        pace = roster.participants[roster.index[auditor]].tokens_per_s / training.sequence_length
        rounds = _AUDITOR_ROUNDS * max(1, len(rows) * training.sequence_length / sample.tokens[auditor])
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            async with asyncio.timeout(TRANSFER_LIMIT_S + rounds * training.round_seconds):
                with closing(await caller.open_bulk(auditor, opened, TRANSFER_LIMIT_S)) as stream:
                    for peer in texts:
                        await stream.send(wire.AuditedParts(sample.whole()[peer]), gate.permit_spot_check(auditor))
                    for corpus, data in (rows[row] for row in order):
                        permit = gate.check_corpus(corpus=corpus, shared=ctx.run.charter.shared, recipient=auditor)
                        if not isinstance(permit, Permit):  # the corpus was just withdrawn
                            return []
                        await stream.send(wire.CorpusPiece(0, data), permit)
                    answer = await stream.receive(wire.Cosines, wire.MAX_REQUEST_BYTES)
                while answer is None or answer.id != opened.id:
                    await asyncio.sleep(self._look_s)
                    asked = wire.GetCosines(), wire.Cosines, wire.MAX_REQUEST_BYTES, TRANSFER_LIMIT_S
                    answer = await caller.try_ask(auditor, *asked)
            if list(map(len, answer.rows)) == [len(texts)] * len(rows) and np.all(np.abs(answer.rows) <= 1):
                statistics = t_statistics(np.array(answer.rows)[np.argsort(order)], [*map(len, texts.values())])
                # Single sequences pass more slowly than a compiled batch, by a factor that depends on the device.
                slowdown = min(_MAX_SLOWDOWN, max(1, answer.seconds * pace / len(rows)))
                self._allowed -= (slowdown - 1) * len(rows) / wire.MAX_CHECKED_SEQUENCES
                shown = {str(peer): round(t, 1) for peer, t in zip(texts, statistics, strict=True)}
                ctx.sink(events.Audited(round=roster.round, auditor=auditor, t=shown, seconds=answer.seconds))
                return statistics
        return []

    def _take(self, peer: PeerId, finding: Finding | None) -> None:
        """Adds a finding, or None for a peer that gave no claim."""
        case, before = self._cases[peer], self._standing(peer)
        case.silences = 0 if finding else case.silences + 1
        if finding is None:
            self._close(peer, Standing.UNCHECKED if case.silences >= _IN_A_ROW and not case.decays else before)
            return
        case.found.append(finding)
        if (after := decide_standing(list(case.found), before)) is not None:
            case.found.clear()
            self._close(peer, after)
        else:  # doubtful peers come before newcomers, but not for ever
            case.due_round = 0 if case.is_doubtful and len(case.found) < KEPT_FINDINGS else self._ctx.round

    def _close(self, peer: PeerId, standing: Standing) -> None:
        rounds, key = _FAILED_ROUNDS if standing is Standing.FAILED else _AGAIN_ROUNDS, verdict_key(peer)
        self._cases[peer].due_round = self._ctx.round + rounds
        if standing is not self._standing(peer):
            self._cases[peer].found.clear()
            self._verdicts[key] = Verdict(self._verdicts.pop(key, Verdict()).serial + 1, standing)
