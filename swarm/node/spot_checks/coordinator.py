"""Coordinates spot checks, which test whether a trainer's updates really come from the text that it claims.

The *coordinator* is a member's auxiliary peer. In the all-reduce it owns (averages) some chunks, so it receives those
chunks of every update. It also has the shared text, but no GPU. It therefore borrows another trainer, the *checker*, to
compute gradients:

  1. During a round, the coordinator keeps a few chunks of the updates of the peers that are due for a check.
  2. It asks each of those peers for its *claim*, which lists the sequences that it has trained on. It samples some of
     them, and as many control sequences from the same shards (`claims.py`).
  3. A checker at another address gets the chunks and the shuffled sequences. It answers with the cosine between each
     sequence's gradient and each update.
  4. The findings add up to a verdict (`verdicts.py`), which reaches the commit record through the coordinator's join
     request (`verdict_registry.py`).

A *finding* is one check's t statistic for one peer, which is high if its update fits its claim. A *verdict* sets the
peer's *standing*: unchecked, checked or failed. A *household* is the set of peers at one network address.

The checker learns neither whose chunks it has, nor which sequences were claimed. No round waits for any of this.
Frames, events and the charter call a spot check an "audit", because those names are part of released formats.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import numpy as np

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.verdicts import MIN_TRAINERS_FOR_CHECKS, Standing
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer, StreamLostError
from swarm.node.spot_checks.claims import CheckText, ShardReader, sample_sequences
from swarm.node.spot_checks.trainer_side import (
    TRANSFER_LIMIT_S,
    chunk_slices,
    claimed_rounds,
    max_sampled_chunks,
)
from swarm.node.spot_checks.verdict_registry import VerdictRegistry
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
from swarm.vector.threads import in_thread

BUDGET_SHARE = 0.025
"""The largest share of the trainers' time, and of their traffic, that spot checks may take."""
_INITIAL_BUDGET = 2
_MAX_BUDGET = 8
"""The number of spot checks that can be saved up, and therefore start together."""
_MAX_SLOWDOWN = 8
"""A limit on the cost that a checker can report, so that it cannot use up the budget of several hours."""
_RECHECK_ROUNDS = 6
"""The number of rounds after a verdict until a peer is due again."""
_PENALTY_ROUNDS = 18
"""The same for a peer that has failed. A checker that gave no valid answer is not used for this long either."""
_CHECKER_ROUNDS = 6
"""The minimum number of rounds that a checker gets for its answer."""
_POLLS_PER_ROUND = 10
_MAX_STRIKES = 3
"""After this many missing claims in a row, a peer is unchecked again. After as many updates that consist only of weight
decay, it fails."""
_MAX_CASES = 4 * wire.MAX_PEERS
"""The number of peers for which verdicts and cases are kept in memory."""


@dataclass
class _Case:
    """What the coordinator knows about one peer since its last verdict."""

    due_round: int
    """The round from which the peer should be checked. Peers with lower numbers go first."""
    findings: deque[Finding] = field(default_factory=lambda: deque[Finding](maxlen=KEPT_FINDINGS))
    pending_until: int = 0
    """While a check of this peer is unanswered, no other one starts before this round."""
    missing_claims: int = 0
    """The number of consecutive checks for which the peer gave no claim."""
    decay_only_updates: int = 0
    """The number of consecutive sampled updates that consisted only of weight decay."""
    not_checker_until: int = 0
    """A peer that could not act as a checker is not asked again before this round."""

    @property
    def is_doubtful(self) -> bool:
        """Whether the evidence so far points towards a failure: a decay-only update, or under half the expected t."""
        if self.decay_only_updates > 0:
            return True
        total_t = sum(finding.t for finding in self.findings)
        expected_t = sum(finding.expected_t for finding in self.findings)
        return total_t < expected_t / 2


class _Sample(NamedTuple):
    """The chunks of other peers' updates that the coordinator keeps from one attempt."""

    roster: Roster
    tokens: dict[PeerId, int]
    """The credited tokens of the trainers in the coordinator's group, except those that have failed."""
    chunks: tuple[int, ...]
    parts: dict[int, dict[int, bytes]]
    """The encoded data by roster index and chunk. The peer whose check is most overdue comes first."""

    def complete_parts(self) -> dict[PeerId, tuple[bytes, ...]]:
        """Return the data of the peers from which all sampled chunks have arrived, most overdue first."""
        complete: dict[PeerId, tuple[bytes, ...]] = {}
        for index, parts in self.parts.items():
            if len(parts) == len(self.chunks):
                complete[self.roster.peers[index]] = tuple(parts[chunk] for chunk in self.chunks)
        return complete


def spot_check_bytes(run: Run, chunks: int) -> float:
    """Return an upper estimate of the traffic for one spot check that uses this many chunks of each update."""
    text_bytes = wire.MAX_CHECKED_SEQUENCES * 4 * run.charter.training.sequence_length  # At most 4 bytes per token.
    return wire.MAX_CHECKED_PEERS * chunks * run.part_bytes(0) + text_bytes


class SpotCheckCoordinator:
    """The coordinator of spot checks on one auxiliary peer.

    It registers itself with the rounds, which call `keeper` and `verdicts`. The node must keep `run` running.
    """

    def __init__(self, ctx: Context, text: ShardReader, random: Random) -> None:
        self._ctx = ctx
        self._shards = text
        self._random = random
        self._cases = defaultdict[PeerId, _Case](lambda: _Case(ctx.round))
        self._verdicts = VerdictRegistry()
        self._sample: _Sample | None = None
        self._busy_checkers = set[PeerId]()
        self._budget = float(_INITIAL_BUDGET)
        """The number of spot checks that the rounds so far have paid for."""
        self._last_roster: Roster | None = None
        ctx.aggregator.attach_spot_checks(self)

    # --- publishing verdicts ------------------------------------------------------------------------------------------

    def verdicts(self) -> bytes | None:
        """Return the packed verdicts for this peer's join request, or None if it cannot coordinate spot checks."""
        ctx = self._ctx
        if not (ctx.run.charter.weights.audited and self._has_text()):
            return None

        roster = self._read_recorded_verdicts()
        participants = () if roster is None else roster.participants
        return self._verdicts.pack_report(ctx.me, participants, ctx.peer.announced())

    def _has_text(self) -> bool:
        """Return whether this peer stores any corpus. One that has only the tokenizer knows the shards' sizes too."""
        try:
            for corpus in self._ctx.run.charter.data.corpora:
                if self._shards.shard_bytes(corpus.digest, 0) and self._shards.read_shard(corpus.digest, 0, 0, 1):
                    return True
        except OSError:
            return False
        return False

    def _read_recorded_verdicts(self) -> Roster | None:
        """Adopt the verdicts in new commit records, and return the latest roster.

        These include other coordinators' verdicts, and this peer's own from before it was restarted.
        """
        ctx = self._ctx
        last_read = 0 if self._last_roster is None else self._last_roster.round
        if ctx.head.round < last_read:  # The run has been rolled back.
            last_read = 0
            self._cases.clear()

        first_unread = max(last_read, ctx.head.round - ctx.run.kept_rounds) + 1
        for round_number in range(first_unread, ctx.round):
            decided = self._committed(round_number)
            if decided is None:
                continue
            self._last_roster = decided.roster
            self._verdicts.adopt_from(decided.roster)

        self._verdicts.trim(_MAX_CASES)
        if len(self._cases) > _MAX_CASES:
            self._cases.clear()
        return self._last_roster

    def _committed(self, round_number: int) -> Decided | None:
        with suppress(ProtocolError, StateError):  # The rounds report a damaged record.
            return self._ctx.replica.archive.committed(round_number)

    # --- choosing whom to check ---------------------------------------------------------------------------------------

    def keeper(self, roster: Roster, plan: ReducePlan) -> KeepPart | None:
        """Choose the chunks to sample in an attempt, and return the callback that receives them from the all-reduce.

        Returns None if the group has too few trainers, or another peer is its coordinator.
        """
        ctx = self._ctx
        own_index = roster.index[ctx.me]
        group = [(index, roster.participants[index]) for index in sorted(plan.neighbours(own_index))]
        contributors = [index for index, participant in group if participant.contributes and participant.tokens]
        if len(contributors) < MIN_TRAINERS_FOR_CHECKS:
            return None
        # If one coordinator sees all findings of a group, verdicts come sooner than if several shared the work.
        coordinators = [index for index, participant in group if participant.verdicts is not None and plan.owned(index)]
        if not coordinators or coordinators[0] != own_index:
            return None

        owned = plan.owned(own_index)
        chunks = self._random.sample(owned, min(len(owned), max_sampled_chunks(ctx.run)))
        # The sort is stable, so shuffling first breaks ties at random.
        self._random.shuffle(contributors)
        contributors.sort(key=lambda index: self._cases[roster.peers[index]].due_round)
        max_sampled_peers = 2 * _MAX_BUDGET * wire.MAX_CHECKED_PEERS
        parts = {index: dict[int, bytes]() for index in contributors[:max_sampled_peers]}

        trainers = [roster.peers[index] for index in contributors]
        tokens = {peer: roster.credited_tokens[peer] for peer in trainers if roster.credited_tokens[peer]}
        self._sample = _Sample(roster, tokens, tuple(sorted(chunks)), parts)

        def keep(chunk: int, index: int, data: Buffer) -> None:
            if index in parts and chunk in chunks:
                parts[index][chunk] = bytes(data)

        return keep

    async def run(self) -> None:
        """Start as many spot checks after each round as the budget allows, until cancelled."""
        ctx = self._ctx
        async with asyncio.TaskGroup() as checks:
            while True:
                await ctx.inbox.changed.wait_within(self._poll_interval_s)
                sample = self._sample
                if sample is None or sample.roster.round > ctx.head.round:
                    continue
                self._sample = None
                decided = self._committed(sample.roster.round)
                if decided is None or decided.roster.digest != sample.roster.digest:
                    continue  # The sample is from an attempt that was not committed.

                await self._screen_for_weight_decay(sample)
                self._budget = min(_MAX_BUDGET, self._budget + self._budget_earned(sample))
                while self._budget >= 1:
                    assignment = self._assign_check(sample)
                    if assignment is None:
                        break
                    checker, peers = assignment
                    self._budget -= 1
                    checks.create_task(self._run_check(sample, checker, peers))

    async def _screen_for_weight_decay(self, sample: _Sample) -> None:
        """Fail peers whose updates repeatedly contain nothing but weight decay. This test needs no checker."""
        run = self._ctx.run
        parts = sample.complete_parts()
        with suppress(StateError):  # The rounds report a broken disk.
            slices = chunk_slices(run, sample.roster.round, sample.chunks)
            weights = [self._ctx.head.base_N[bounds].copy() for bounds in slices]
            decay_only = await in_thread(find_decay_only_peers, run.codec, parts, weights)

            for peer in parts:
                case = self._cases[peer]
                case.decay_only_updates = case.decay_only_updates + 1 if peer in decay_only else 0
                if case.decay_only_updates >= _MAX_STRIKES:
                    self._conclude(peer, Standing.FAILED)

    @property
    def _poll_interval_s(self) -> float:
        return max(0.5, self._ctx.run.charter.training.round_seconds / _POLLS_PER_ROUND)

    def _budget_earned(self, sample: _Sample) -> float:
        """Return the number of spot checks that a round adds to the budget.

        That is `BUDGET_SHARE` of the checks that would use as many sequences as the round, or as many bytes if those
        are fewer. For example, a round with 40 times the sequences and bytes of a check pays for one.
        """
        run = self._ctx.run.of_round(sample.roster.round)
        sequences = sum(sample.tokens.values()) / run.charter.training.sequence_length
        sent_bytes = len(sample.tokens) * (run.part_bytes_total + run.encoded_bytes_total)
        by_training = sequences / wire.MAX_CHECKED_SEQUENCES
        by_traffic = sent_bytes / spot_check_bytes(run, len(sample.chunks))
        return BUDGET_SHARE * min(by_training, by_traffic)

    def _household(self, roster: Roster, peer: PeerId) -> frozenset[PeerId]:
        """Return the peers at the same address as `peer`, which one person may control.

        Peers at the coordinator's own address belong to its owner, so each of them counts as independent.
        """
        site = roster.sites.get(peer)
        if site == roster.sites.get(self._ctx.me):
            return frozenset({peer})
        return frozenset(other for other, other_site in roster.sites.items() if other_site == site)

    def _assign_check(self, sample: _Sample) -> tuple[PeerId, list[PeerId]] | None:
        """Choose and reserve a checker and the peers that it will check, or return None if no check can start."""
        roster = sample.roster
        cases = self._cases
        waiting = [peer for peer in sample.complete_parts() if cases[peer].pending_until <= roster.round]
        if not waiting or cases[waiting[0]].due_round > roster.round:
            return None
        checker = self._choose_checker(sample, waiting[0])
        if checker is None:
            return None

        checker_household = self._household(roster, checker)
        waiting = [peer for peer in waiting if peer not in checker_household]
        peers = waiting[: wire.MAX_CHECKED_PEERS - 1]
        # A low t counts against a peer only if another does better in the same check. The last place therefore goes to
        # the peer that is most likely to pass.
        remaining = waiting[len(peers) :]
        if remaining:
            # Standings are numbers, which rise from failed to checked.
            peers.append(min(remaining, key=lambda peer: (cases[peer].is_doubtful, -self._verdicts.standing(peer))))
        if len(peers) < 2:
            return None

        self._busy_checkers.add(checker)
        for peer in peers:
            # A doubtful peer may be in several checks at once, so that its verdict comes sooner.
            pending_rounds = 1 if cases[peer].is_doubtful else _CHECKER_ROUNDS // 2
            cases[peer].pending_until = roster.round + pending_rounds
        return checker, peers

    def _choose_checker(self, sample: _Sample, overdue_peer: PeerId) -> PeerId | None:
        """Draw a free trainer from outside the household of the peer that is most overdue."""
        roster = sample.roster
        cases = self._cases
        excluded = self._busy_checkers | self._household(roster, overdue_peer)
        candidates = [
            peer for peer in sample.tokens if peer not in excluded and cases[peer].not_checker_until <= roster.round
        ]
        if not candidates:
            return None

        # A peer that did badly in a recent check may be broken, and would waste this one.
        trusted = [peer for peer in candidates if not cases[peer].is_doubtful]
        if trusted:
            candidates = trusted
        # A verdict needs findings from several households, so prefer one that has not checked this peer yet.
        used = {peer for finding in cases[overdue_peer].findings for peer in finding.household}
        unused = [peer for peer in candidates if peer not in used]
        if unused:
            candidates = unused

        # Fast trainers are drawn far more often, because their answers come sooner.
        weights = [sample.tokens[peer] ** 2 for peer in candidates]
        return self._random.choices(candidates, weights)[0]

    # --- one spot check -----------------------------------------------------------------------------------------------

    async def _run_check(self, sample: _Sample, checker: PeerId, peers: Sequence[PeerId]) -> None:
        """Collect the peers' claims, have the checker test them, and record the findings."""
        roster = sample.roster
        try:
            requests = [self._ask_claim(peer, roster.round) for peer in (checker, *peers)]
            checker_claim, *claims = await asyncio.gather(*requests)
            texts, tokens = await self._sample_texts(roster.round, peers, claims)

            # Refund the part of the budget that this check will not use.
            checked_peers = len(texts) if checker_claim.can_audit else 0
            self._budget += 1 - checked_peers / wire.MAX_CHECKED_PEERS
            if not texts:
                return

            statistics: list[float] = []
            if checker_claim.can_audit:
                statistics = await self._measure(sample, checker, texts)
            if not statistics:
                self._cases[checker].not_checker_until = self._ctx.round + _PENALTY_ROUNDS
                return

            findings = make_findings(self._household(roster, checker), statistics, tokens)
            for peer, finding in zip(texts, findings, strict=True):
                self._add_finding(peer, finding)
        finally:
            self._busy_checkers.discard(checker)
            for peer in peers:
                self._cases[peer].pending_until = 0

    async def _ask_claim(self, peer: PeerId, round_number: int) -> wire.Claim:
        """Return a peer's claim for a round, which is empty if the peer does not answer."""
        caller = self._ctx.peer.caller
        request = wire.GetClaim(round_number)
        claim = await caller.try_ask(peer, request, wire.Claim, wire.MAX_CLAIM_BYTES, TRANSFER_LIMIT_S)
        return wire.Claim() if claim is None else claim

    async def _sample_texts(
        self, round_number: int, peers: Sequence[PeerId], claims: Sequence[wire.Claim]
    ) -> tuple[dict[PeerId, CheckText], list[int]]:
        """Return the sequences to test for each peer that has a usable claim, and the tokens in their updates."""
        ctx = self._ctx
        records = [self._committed(number) for number in claimed_rounds(ctx.run, round_number)]
        rosters = [decided.roster for decided in records if decided is not None]

        texts: dict[PeerId, CheckText] = {}
        tokens: list[int] = []
        for peer, claim in zip(peers, claims, strict=True):
            recorded_tokens = [
                roster.participants[roster.index[peer]].tokens for roster in rosters if roster.is_contributor(peer)
            ]
            with suppress(OSError):  # This machine lacks a shard, which is not the peer's fault.
                seed = self._random.random()
                text = await in_thread(
                    sample_sequences, self._shards, ctx.run.charter, claim, recorded_tokens, Random(seed)
                )
                if text:
                    texts[peer] = text
                    tokens.append(max(SEQUENCES * ctx.run.charter.training.sequence_length, sum(recorded_tokens)))
                else:
                    self._note_missing_claim(peer)
        return texts, tokens

    async def _measure(self, sample: _Sample, checker: PeerId, texts: dict[PeerId, CheckText]) -> list[float]:
        """Return each peer's t statistic from the checker's answer, or nothing if no valid answer comes in time."""
        ctx = self._ctx
        roster = sample.roster
        training = ctx.run.charter.training
        rows = [row for text in texts.values() for row in text]
        # Shuffling hides from the checker which sequences are controls, and whose they are.
        order = self._random.sample(range(len(rows)), len(rows))
        request = wire.OpenAudit(self._random.getrandbits(60), roster.round, sample.chunks, len(texts), len(rows))
        # A checker gets more time if the sequences have more tokens than it trains on in a round.
        allowed_rounds = _CHECKER_ROUNDS * max(1, len(rows) * training.sequence_length / sample.tokens[checker])

        try:
            async with asyncio.timeout(TRANSFER_LIMIT_S + allowed_rounds * training.longest_round_s):
                answer = await self._ask_cosines(sample, checker, request, texts.keys(), [rows[row] for row in order])
        except StreamLostError, ProtocolError, TimeoutError:
            return []
        if answer is None or not _are_valid_cosines(answer, len(rows), len(texts)):
            return []

        # Undo the shuffle. There is a row for each of the S sequences, and a column for each of the P peers.
        cosines_SP = np.array(answer.rows)[np.argsort(order)]
        statistics = t_statistics(cosines_SP, [len(text) for text in texts.values()])

        # Single sequences take longer than a compiled batch, by a factor that depends on the device. Charge the excess.
        sequences_per_s = roster.participants[roster.index[checker]].tokens_per_s / training.sequence_length
        slowdown = min(_MAX_SLOWDOWN, max(1, answer.seconds * sequences_per_s / len(rows)))
        self._budget -= (slowdown - 1) * len(rows) / wire.MAX_CHECKED_SEQUENCES

        t_by_peer = {str(peer): round(t, 1) for peer, t in zip(texts, statistics, strict=True)}
        ctx.sink(events.Audited(round=roster.round, auditor=checker, t=t_by_peer, seconds=answer.seconds))
        return statistics

    async def _ask_cosines(
        self, sample: _Sample, checker: PeerId, request: wire.OpenAudit, peers: Iterable[PeerId], sequences: CheckText
    ) -> wire.Cosines | None:
        """Send the checker its task and poll until it answers. Return None if a corpus has just been withdrawn."""
        ctx = self._ctx
        caller = ctx.peer.caller
        gate = ctx.peer.gate
        with closing(await caller.open_bulk(checker, request, TRANSFER_LIMIT_S)) as stream:
            for peer in peers:
                await stream.send(wire.AuditedParts(sample.complete_parts()[peer]), gate.permit_spot_check(checker))
            for corpus, data in sequences:
                permit = gate.check_corpus(corpus=corpus, shared=ctx.run.charter.shared, recipient=checker)
                if not isinstance(permit, Permit):
                    return None
                await stream.send(wire.CorpusPiece(0, data), permit)
            answer = await stream.receive(wire.Cosines, wire.MAX_REQUEST_BYTES)

        while answer is None or answer.id != request.id:
            await asyncio.sleep(self._poll_interval_s)
            answer = await caller.try_ask(
                checker, wire.GetCosines(), wire.Cosines, wire.MAX_REQUEST_BYTES, TRANSFER_LIMIT_S
            )
        return answer

    # --- reaching verdicts --------------------------------------------------------------------------------------------

    def _note_missing_claim(self, peer: PeerId) -> None:
        """Postpone the check of a peer that gave no claim, and reset it to unchecked if that keeps happening."""
        case = self._cases[peer]
        case.missing_claims += 1
        if case.missing_claims >= _MAX_STRIKES and not case.decay_only_updates:
            self._conclude(peer, Standing.UNCHECKED)
        else:
            self._conclude(peer, self._verdicts.standing(peer))

    def _add_finding(self, peer: PeerId, finding: Finding) -> None:
        """Add a finding to a peer's case, and conclude the case if the evidence suffices."""
        case = self._cases[peer]
        case.missing_claims = 0
        case.findings.append(finding)

        standing = decide_standing(list(case.findings), self._verdicts.standing(peer))
        if standing is not None:
            case.findings.clear()
            self._conclude(peer, standing)
        elif case.is_doubtful and len(case.findings) < KEPT_FINDINGS:
            case.due_round = 0  # Doubtful peers are checked before newcomers, but not for ever.
        else:
            case.due_round = self._ctx.round

    def _conclude(self, peer: PeerId, standing: Standing) -> None:
        """Schedule a peer's next check, and issue a new verdict if its standing has changed."""
        case = self._cases[peer]
        pause_rounds = _PENALTY_ROUNDS if standing is Standing.FAILED else _RECHECK_ROUNDS
        case.due_round = self._ctx.round + pause_rounds
        if standing is self._verdicts.standing(peer):
            return

        case.findings.clear()
        self._verdicts.issue(peer, standing)


def _are_valid_cosines(answer: wire.Cosines, sequences: int, peers: int) -> bool:
    """Return whether an answer has a number between -1 and 1 for every sequence and peer."""
    has_shape = len(answer.rows) == sequences and all(len(row) == peers for row in answer.rows)
    return has_shape and bool(np.all(np.abs(answer.rows) <= 1))
