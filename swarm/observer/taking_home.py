"""Fetches the Shared Base of one round from donors, for a program that takes no part in the run. Writes no file.

Records are verified from the charter on, and each piece of the state against its record (`swarm.state.download`).
Unlike `CatchUp`, this aims at one round, chooses between forks, and leaves out the outer optimiser's state if it can.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from swarm import events
from swarm.charter.restart import Restart
from swarm.errors import NetworkError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.node.observatory import MAX_SUMMARY_BYTES
from swarm.state.chain import Mark
from swarm.state.download import Download
from swarm.state.fetching import fetch_records
from swarm.state.forks import Fork
from swarm.state.head import Head, foresee, take_step, unchanged
from swarm.state.holders import fetch_results
from swarm.state.partial import Partials, Target
from swarm.state.records import Decided
from swarm.state.restarts import ballot_term, read_restarts
from swarm.state.run import Run
from swarm.state.vectors import StateVectors

_ASK_LIMIT_S = 5.0
BOOTSTRAP = "bootstrap"
"""The phase in a bootstrap node's status."""


@dataclass(frozen=True)
class Taken:
    """A verified Shared Base."""

    mark: Mark
    base_N: np.ndarray
    """Float32 [N]."""
    doubt: str
    """Why the run may have a later round; empty if nothing speaks for one, or if this round was asked for."""


class TakingHome:
    """Call `look`, then `take`. Both may be repeated with other donors: verified records and pieces are kept."""

    def __init__(self, run: Run, caller: Caller, say: Callable[[str], None]) -> None:
        """`say` gets the current work, for a display of progress."""
        self._run = run
        self._caller = caller
        self._say = say
        self._partials = Partials(run, None, say)
        self._chain: list[Decided] = []
        self.restart: Restart | None = None
        """The newest restart that a donor has shown."""
        self._claimed = 0
        self._witnessed = 0
        self._proven = 0
        """The highest round with a verified record, on any chain."""
        self._refusal = ""
        self.donors: dict[PeerId, wire.Status] = {}
        """The donors that answered the last look."""

    async def look(self, donors: Sequence[PeerId], announced_round: int) -> None:
        """Asks donors how far the run is. `announced_round` is the last committed round by the DHT."""
        self.donors, self._claimed = {}, announced_round
        await asyncio.gather(*map(self._ask, donors))

    async def take(self, round_number: int | None) -> Taken:
        """The base after a round; None: the newest on the best chain.

        Raises:
            NetworkError: these donors cannot give it.
        """
        if not self.donors:
            raise NetworkError(f"no node of the run gives its model ({self._refusal}): try again later")
        if round_number != 0:
            await self.follow()
        doubt = self._doubt() if round_number is None else ""
        wanted = len(self._chain) if round_number is None else round_number
        if wanted > len(self._chain):
            raise NetworkError(f"the nodes that answer are at round {len(self._chain)}: try round {wanted} later")
        vectors = await self._download(wanted, 1)
        base_N = await self._replayed(wanted) if vectors is None else vectors[0]
        if base_N is not None:
            return Taken(self.mark(wanted), base_N, doubt)
        remedy = "take the newest round, or the state folder of a `tapestry peer --archive`"
        if wanted and all(status.phase == BOOTSTRAP for status in self.donors.values()):
            remedy = "only peers keep it, so try again while one is online"
        elif wanted == len(self._chain):
            remedy = "try again" if wanted else "try again while the run's bootstrap node is online"
        raise NetworkError(f"no node that answers gave the model of round {wanted}: {remedy}")

    # --- the chain ----------------------------------------------------------------------------------------------------

    async def _ask(self, donor: PeerId) -> None:
        ask = self._caller.ask
        try:
            status = await ask(donor, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
        except (StreamLostError, ProtocolError) as error:
            self._refusal = str(error)
            return
        self.donors[donor] = status
        self._claimed = max(self._claimed, status.head)
        with suppress(StreamLostError, ProtocolError):
            told = await ask(donor, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
            restart = read_restarts(told.documents, self._run)
            if self.restart is None or ballot_term(self._run, restart) > ballot_term(self._run, self.restart):
                self.restart = restart
        if status.phase == BOOTSTRAP:  # its status may say round 0, though it has records
            with suppress(StreamLostError, ProtocolError):
                seen = await ask(donor, wire.Observe(0), wire.Observed, MAX_SUMMARY_BYTES, _ASK_LIMIT_S)
                self._witnessed = seen.head

    async def follow(self) -> None:
        """Goes to the end of the best chain that a donor proves."""
        self._say("verifying the run's records, from the charter on")
        for donor, status in sorted(self.donors.items(), key=lambda each: -each[1].head):
            if self.has(status):
                continue
            more = await self._records(donor, self.end)
            theirs = self._chain + more if more else await self._records(donor, self.mark(0))
            self._proven = max(self._proven, len(theirs))
            shared = sum(one.digest == other.digest for one, other in zip(self._chain, theirs, strict=False))
            if Fork(self._run, self.mark(shared), (*self._chain[shared:],), (*theirs[shared:],)).is_theirs_better:
                self._chain = theirs
        if self.restart is not None and ballot_term(self._run, self.restart) > self.end.electorate.term:
            del self._chain[self.restart.round :]  # the founders have taken the later rounds back

    async def _records(self, donor: PeerId, mark: Mark) -> list[Decided]:
        found, _ = await fetch_records(self._run, self._caller, donor, mark)
        return found

    def _doubt(self) -> str:
        """Why the chain's end may not be the run's. Raises NetworkError rather than pass off state 0 as trained."""
        claimed = max(self._claimed, self._witnessed)
        is_behind = claimed > self._proven
        is_alone = all(status.phase == BOOTSTRAP for status in self.donors.values())
        if not self._chain and (is_behind or (is_alone and self.restart is not None)):
            raise NetworkError(
                "the run has begun, but no peer with its rounds answers: try again while one is online, "
                "or give --round 0 for the model before training"
            )
        if is_behind:
            return f"a node speaks of round {claimed}, but those that answer prove only round {len(self._chain)}"
        return "no peer is online, and the bootstrap node knows of no round: this is round 0" if is_alone else ""

    def has(self, status: wire.Status) -> bool:
        """Whether a peer with this status stands on the verified chain."""
        return 0 <= status.head <= len(self._chain) and self.mark(status.head).digest == status.head_digest

    @property
    def end(self) -> Mark:
        return self.mark(len(self._chain))

    def mark(self, round_number: int) -> Mark:
        return Mark.after(self._run, self._chain[round_number - 1]) if round_number > 0 else Mark.genesis(self._run)

    # --- the state ----------------------------------------------------------------------------------------------------

    async def _download(self, round_number: int, count: int) -> tuple[np.ndarray, ...] | None:
        """The first `count` vectors of a state, float32 [N] each; None if the donors do not give them."""
        run, target = self._run, Target(round_number, self.mark(round_number).state_digest)
        wanted = count * run.grid.chunks
        unwanted = range(wanted, (1 + run.rule.vectors) * run.grid.chunks)

        def see(event: events.AnyEvent) -> None:
            if isinstance(event, events.StateProgress):
                share, megabytes = (event.pieces - len(unwanted)) / wanted, 4e-6 * count * run.grid.elements
                self._say(f"downloading round {round_number}: {share:.0%} of {megabytes:,.1f} MB")

        self._say(f"asking for the model of round {round_number}")
        partial = await self._partials.open(target)
        partial.held.update(unwanted)  # pieces that count as held are not asked for
        download = Download(run, self._caller, self._partials, target, set(self._partials.liars), see)
        vectors = await download.run(list(self.donors))
        partial.held.difference_update(unwanted)
        return None if vectors is None else vectors[:count]

    async def _replayed(self, wanted: int) -> np.ndarray | None:
        """The base of a round from an earlier checkpoint and the means since, float32 [N]; None if they are gone."""
        run = self._run
        if len(run.under(self.end.rules).charter.regions) > 1:
            return None  # donors give means by the passport's region, and a visitor's passport names any
        later: list[tuple[Decided, list[bytes]]] = []
        for decided in reversed(self._chain[max(0, wanted - 2 * run.kept_rounds) : wanted]):
            results = [] if decided.value.keeps_base else await self._results(decided)
            if results is None:
                return None
            later.insert(0, (decided, results))
            mark = self.mark(decided.value.round - 1)
            vectors = await self._download(mark.round, 1 + run.rule.vectors)
            if vectors is not None:
                break
        else:
            return None
        await self._partials.clear()  # the outer steps write over its vectors
        head = Head(mark.round, mark.digest, mark.electorate, StateVectors(*vectors), mark.state_digest, mark.rules)
        for decided, results in later:
            successor = await foresee(run, head, results) if results else unchanged(head)
            if successor.state_digest != decided.value.state_digest:
                return None
            memory = head.vectors.hand_on(is_base_read=False) if results else None
            head, _ = await take_step(run, head, successor, decided, memory)
        return head.base_N

    async def _results(self, decided: Decided) -> list[bytes] | None:
        chunks = range(len(decided.value.chunk_digests))
        holders = [donor for donor, status in self.donors.items() if status.phase != BOOTSTRAP]
        found = await fetch_results(self._run, self._caller, holders, decided.value, decided.digest, chunks)
        return [found[chunk] for chunk in chunks] if len(found) == len(chunks) else None
