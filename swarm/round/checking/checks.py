"""Checks that a round's *results*, the final means of its chunks, have plausible norms before this peer votes for them.

The limits follow from a summary of recent norms, which every record carries (`swarm.chain.lengths`). During the
all-reduce, an `Inspector` checks each mean against them, together with the *statement* that its owner has signed about
it. The owners that fail become `Suspects`.

A voter may also have fetched results by their digests, without their owners' statements. So before it votes for a
*value*, the round's proposed outcome, it measures whichever results the inspector has not seen.
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.chain.committee import useful_contributors
from swarm.chain.lengths import Lengths, MeanLimits, lengths_agree
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.transport import Buffer
from swarm.reduce.inspector import Inspector, describe_length_fault, measure_rms
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH
from swarm.reduce.plan import ReducePlan
from swarm.round.checking.suspects import Suspects
from swarm.round.checking.undelivered import Backoff
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.round.schemes.factory import summing_scheme
from swarm.telemetry import warnings
from swarm.vector.threads import Yielder, compute

_FLOAT_BYTES = 4
_ROUNDING = 1.01
"""Slack on the limits, so that a voter never refuses a result that its leader's CPU measured as just within them."""
_USELESS_SHARE = 0.25
"""A warning is shown if more than this share of the contributors repeatedly sends updates that do not count."""
_AT_LIMIT = 0.75
"""A result above this share of its limit was scaled down by its owner, or nearly so."""


class MeanChecks:
    """Holds a round's results to the limits on their norms, both as they arrive and before this peer votes for them."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer = peer
        self._replica = replica
        self.suspects = Suspects(replica.run.id, peer.sink, lambda: peer.in_background(self._save_suspects()))
        self._save_lock = asyncio.Lock()
        self._saved_suspects: bytes | None = None
        self.backoff = Backoff()
        self._inspector: Inspector | None = None
        """The inspector of the latest roster, which has already measured most results."""
        self._useless: dict[int, set[PeerId]] = {}
        """For the last two rounds, the peers whose updates mostly did not count."""
        self._restore_suspects()

    def _restore_suspects(self) -> None:
        """Take over the convictions of this peer's earlier processes. Losing them is no reason to stay away."""
        replica = self._replica
        try:
            saved = replica.store.load_convictions()
            if saved is not None:
                self.suspects.restore(saved)
        except (ProtocolError, StateError) as error:
            self._peer.warn(
                f"the file convictions in the state folder cannot be read ({error}), so the forgers in it may own "
                "chunks again. Delete the file, and ban the peers that `tapestry audit evidence` names"
            )
        self.suspects.follow(replica.head.round, replica.voter_set.origin.service)
        self.suspects.set_voters(replica.voter_set)

    async def _save_suspects(self) -> None:
        async with self._save_lock:
            encoded = self.suspects.encode()
            if encoded == self._saved_suspects:
                return  # an earlier call has saved several changes at once
            try:
                await self._replica.store.save_convictions(encoded)
            except StateError as error:
                self._peer.warn(
                    f"{error}, so a restart would make this peer forget a conviction: make room on the disk"
                )
            else:
                self._saved_suspects = encoded

    def recorded_lengths(self) -> Lengths:
        """Return the summary of recent norms in the last record."""
        last = self._replica.archive.committed(self._replica.head.round)
        return Lengths() if last is None else last.value.lengths

    def create_inspector(self, roster: Roster, plan: ReducePlan) -> Inspector | None:
        """Return a roster's inspector, if it has one. Report its refused owners, and warn of irreplaceable ones."""
        scheme = summing_scheme(self._replica.run)
        inspector = scheme.create_inspector(roster, plan, self.recorded_lengths(), self._peer.identity, self.suspects)
        if inspector is None:
            return None

        refused = {statement.author for statement in roster.refused}
        self.suspects.receive_proofs(roster.refused, refused)
        for peer in sorted(refused & roster.index.keys()):
            index = roster.index[peer]
            # A verified run also lists owners on a single voter's complaint, which is no reason to blame them.
            is_at_fault = not self._replica.run.verifies_means or self.suspects.has_refused(peer)
            # If it would own a chunk once all others had failed, it is still among the possible owners.
            if is_at_fault and plan.owner(plan.root, 0, plan.root.indices - {index}) == index:
                self._peer.warn(warnings.cannot_replace(peer))

        self._inspector = inspector
        return inspector

    async def check(self, encoded: bytes, results: Sequence[Buffer]) -> None:
        """Check the results of an encoded value, and its summary of their norms.

        Raises:
            ProtocolError: A result is outside its limits, or the summary does not follow from the results.
        """
        value, roster = self._replica.head.position.read(self._replica.run, encoded)
        if not lengths_agree(value.lengths, await self.summary(value, roster, results)):
            raise ProtocolError("a value with other lengths than its results have")

    async def summary(self, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
        """Return the summary of recent norms that a value with these results must state.

        Raises:
            ProtocolError: A result is outside its limits. The value's leader is reported for that.
        """
        run = self._replica.run_of(value)
        if value.keeps_base or run.secure is not None:
            return self.recorded_lengths()
        return await roster.format.lengths(self.recorded_lengths(), lambda: self._measure(run, value, roster, results))

    async def _measure(self, run: Run, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
        """Check the norm of every result, and return the new summary."""
        inspector = self._inspector
        if inspector is not None and inspector.limits is not None and inspector.roster.digest == roster.digest:
            known_rms = inspector.measured
            known_faults = inspector.leaders_faults
            limits = inspector.limits
        else:
            known_rms = {}
            known_faults = {}
            limits = MeanLimits(run, roster, self.recorded_lengths())

        lengths_rms: list[float] = []
        chunks_at_limit = 0
        yielder = Yielder()
        chunks = zip(value.contributors, value.chunk_digests, results, strict=True)
        for chunk, (bitmap, digest, data) in enumerate(chunks):
            elements = run.grid.length(chunk)
            rms = known_rms.get(digest)
            if rms is None:
                rms = await compute(_FLOAT_BYTES * elements, measure_rms, run.result_codec, data, elements)
            await yielder.after(0 if digest in known_rms else elements)

            min_rms = limits.min_rms(chunk, bitmap)
            max_rms = limits.max_rms(chunk, bitmap)
            max_quantised_rms = MAX_QUANTISATION_GROWTH * max_rms * _ROUNDING
            fault = describe_length_fault(chunk, rms, min_rms / _ROUNDING, max_quantised_rms)
            if not fault:
                fault = known_faults.get(digest)
            if fault:
                reason = f"it has led the round, and its proposed result {fault}"
                self._peer.sink(events.OwnerRefused(round=value.round, peer=roster.ballot.leader, reason=reason))
                raise ProtocolError(f"a value whose result {fault}")

            lengths_rms.append(rms)
            if rms > _AT_LIMIT * max_rms:
                chunks_at_limit += 1

        # The first updates of all fragments but the last hold only part of a pass, and the warm-up's smallest steps.
        # Honest means of the second pass are several times as long, so they may well reach the limits from the first.
        has_partial_history = run.fragments.count < value.round < 2 * run.fragments.count
        if chunks_at_limit and not has_partial_history:
            self._peer.warn(warnings.scaled_down(value.round, chunks_at_limit, len(value.contributors)))
        self._warn_of_useless_updates(value, roster)
        return limits.after(value.contributors, lengths_rms)

    def _warn_of_useless_updates(self, value: Value, roster: Roster) -> None:
        """Warn if many peers' updates have not counted for two rounds in a row.

        One round says nothing, because PCs that are switched off together all miss their last one.
        """
        contributors = {participant.peer for participant in roster.participants if participant.contributes}
        # Peers that sit out have updates too, although the roster does not show them.
        present = roster.index.keys() | self._peer.announced().keys()
        contributors |= self.backoff.sitting_out(value.round) & present
        useless_before = self._useless.get(value.round - 1, set())
        useless_now = contributors - useful_contributors(roster, value.contributors)
        self._useless = {value.round - 1: useless_before, value.round: useless_now}

        useless_twice = sorted(useless_before & useless_now)
        if len(useless_twice) > max(1, _USELESS_SHARE * len(contributors)):
            self._peer.warn(warnings.useless_updates(value.round, useless_twice, len(contributors)))
