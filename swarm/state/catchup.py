"""Brings a peer to the swarm's head, from nothing or from an older head.

Trust comes from the chain of records alone. Each record is verified against the electorate that the record before it
left, from the charter on. If few rounds were missed and their results are still kept, the state is replayed. Otherwise
it is downloaded from all donors at once (`download.py`). Each piece is checked against a Merkle leaf of a state digest
that a quorum signed, so donors need no trust.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from swarm import events
from swarm.errors import NetworkError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.state.chain import Mark, keep
from swarm.state.download import Download
from swarm.state.fetching import fetch_records, fetch_results
from swarm.state.head import Head, foresee, take_step, unchanged
from swarm.state.partial import Partials, Target
from swarm.state.records import Decided
from swarm.state.run import Run
from swarm.state.store import Store
from swarm.state.vectors import StateVectors
from swarm.vector.bounds import Buffer

_STATUS_LIMIT_S = 2.0
"""Donors that take longer to answer with their round are asked for the rest last."""
_STALL_LIMIT_S = 10.0
_SLOWEST_BYTES_PER_S = 500_000.0
"""A donor that gives the results of a round more slowly than this leaves the rest of them to the next donor."""
_SHARE = 0.25
"""If the charter names its slowest link, this share of it is the limit instead. Links carry rounds as well."""
_SILENCE_PAUSE_S = 4.0
"""Pause before the failure if no donor answers: as long as it takes to lose a donor's streams."""
_MOST_LOOKS = 5
"""Most tries to catch up with rounds that are quicker than a try. The leader hands over the last records."""
_ROUNDS_AT_ONCE = 8
_BYTES_AT_ONCE = 2**22
"""Small results of several rounds are fetched side by side. Where trainers do not wait, rounds follow each other
without a pause, and a peer that pays a round trip for each would never catch up."""


@dataclass(frozen=True)
class CaughtUp:
    """The head that this peer has reached, and how."""

    head: Head
    replayed: bool
    bytes_received: int


class CatchUp:
    """Catches up once from `donors`, in their order of preference."""

    def __init__(
        self,
        run: Run,
        store: Store,
        caller: Caller,
        donors: Sequence[PeerId],
        partials: Partials,
        sink: Callable[[events.AnyEvent], None],
    ) -> None:
        self._run = run
        self._store = store
        self._caller = caller
        self._donors = [peer for peer in dict.fromkeys(donors) if peer != caller.peer_id]
        self._partials = partials
        self._sink = sink
        self._received = 0
        self._start = Mark.genesis(run)
        self._liars = set(partials.liars)
        """Donors that sent a wrong piece, or the leaves of another state.

        A donor with other leaves is asked again next time: it may follow another chain, which this peer may join.
        """
        self._refused: dict[PeerId, str] = {}
        """Reasons of donors that refused to name even their round."""

    async def run(self, head: Head | None, *, start: Mark | None = None) -> CaughtUp:
        """The highest state that a quorum signed and that the donors still hold.

        Without a head, records are verified from `start` on, or from the charter. The swarm goes on meanwhile, so the
        donors are asked again a few times, until they have nothing newer.

        Raises:
            NetworkError: no donor can be reached, or none has what is needed.
        """
        self._start = start or Mark.genesis(self._run)
        caught = await self._once(head)
        replayed = caught.replayed
        for _ in range(_MOST_LOOKS):
            before = -1 if head is None else head.round
            if caught.head.round == before:
                break
            head = caught.head
            try:
                caught = await self._once(head, is_close=caught.replayed)
            except NetworkError:
                break  # newer records cannot be had now: the last head counts
            replayed &= caught.replayed
        return CaughtUp(caught.head, replayed, self._received)

    async def _once(self, head: Head | None, *, is_close: bool = False) -> CaughtUp:
        """One look at the donors. A peer that `is_close` asks only the best one for records: silent ones cost time."""
        mark = self._start if head is None else head.mark
        decided: list[Decided] = []
        furthest = None if is_close else await self._rank_donors()
        for donor in self._donors[: 1 if is_close else None]:
            last = self._mark_after(mark, decided[-1] if decided else None)
            if furthest is not None and last.round >= furthest:
                break
            decided += await self._records(donor, last)
        if head is not None and not decided:
            return CaughtUp(head, True, self._received)
        if head is not None and len(decided) <= self._run.kept_rounds:
            replayed = await self._replay(head, decided)
            if replayed is not None:
                return CaughtUp(replayed, True, self._received)
        begun = self._partials.target()
        if furthest is None and not decided and begun is not None and begun.round > mark.round:
            await asyncio.sleep(_SILENCE_PAUSE_S)  # callers limit the number of their tries, not the time
            raise NetworkError(f"none of {len(self._donors)} peers answers{self._reasons()}")
        for at in self._targets(mark, decided):
            target = self._mark_after(mark, None if at is None else decided[at])
            head, is_refused = await self._download(target)
            if head is not None:
                for item in decided:
                    if item.value.round <= target.round:
                        await keep(self._store, item)
                await self._store.save_snapshot(head.round, (head.base_N, *head.outer_VN))
                await self._partials.clear()
                return CaughtUp(head, False, self._received)
            if not is_refused and self._partials.target() == Target(target.round, target.state_digest):
                break  # no donor says that the state is gone: an outage must not cost the pieces that are kept
        raise NetworkError(f"none of {len(self._donors)} peers gave a state that its quorum signed{self._reasons()}")

    def _targets(self, mark: Mark, decided: Sequence[Decided]) -> list[int | None]:
        """States to download, by their place in `decided`; None is the state at `mark`.

        A download that was begun goes first if the rounds after it can be replayed, since its pieces count. Then come
        the newest state and, for donors that have moved on, the state before it.
        """
        if not decided:
            return [None]
        last = len(decided) - 1
        targets: list[int | None] = [last, last - 1] if last else [last]
        begun = self._partials.target()
        for at in range(max(0, len(decided) - self._run.kept_rounds), last):
            value = decided[at].value
            if begun == Target(value.round, value.state_digest):
                targets.insert(0, at)
        if begun == Target(mark.round, mark.state_digest) and last < self._run.kept_rounds:
            targets.insert(0, None)
        return list(dict.fromkeys(targets))

    def _reasons(self) -> str:
        """The donors' refusals, in brackets for a message."""
        said = sorted(set(self._refused.values()))
        return f" ({'; '.join(said)})" if said else ""

    async def _rank_donors(self) -> int | None:
        """Sorts the donors: the furthest round first, then the quickest answer, silent donors last.

        Returns the furthest round that a donor names; None if all are silent.
        """
        answered: dict[PeerId, int] = {}
        await asyncio.gather(*(self._ask_head(donor, answered) for donor in self._donors))
        furthest_first = sorted(answered, key=lambda donor: -answered[donor])  # stable: quickest first among equals
        self._donors = [*furthest_first, *(donor for donor in self._donors if donor not in answered)]
        return max(answered.values(), default=None)

    async def _ask_head(self, donor: PeerId, answered: dict[PeerId, int]) -> None:
        try:
            async with asyncio.timeout(_STATUS_LIMIT_S):
                status = await self._caller.ask(
                    donor, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _STATUS_LIMIT_S
                )
        except ProtocolError as error:
            self._refused[donor] = str(error)
            return
        except (StreamLostError, TimeoutError):
            return
        answered[donor] = status.head

    def _mark_after(self, mark: Mark, decided: Decided | None) -> Mark:
        return mark if decided is None else Mark.after(self._run, decided)

    async def _records(self, donor: PeerId, mark: Mark) -> list[Decided]:
        """Records after `mark` that this donor has, as far as they verify."""
        decided, why = await fetch_records(self._run, self._caller, donor, mark)
        self._received += sum(len(item.record) for item in decided)
        if why:
            last = decided[-1].value.round if decided else mark.round
            self._say(f"{donor} gave records up to round {last}: {why}")
        return decided

    async def _replay(self, head: Head, decided: Sequence[Decided]) -> Head | None:
        """Applies the results of missed rounds in order; None if some cannot be had, or lead to another state."""
        given = head.vectors  # left unchanged: the caller goes on from there if the replay fails
        at_once = max(1, min(_ROUNDS_AT_ONCE, _BYTES_AT_ONCE // self._run.of_round(1).encoded_bytes_total))
        fetched: list[list[Buffer] | None] = []
        for at, item in enumerate(decided):
            fetched = fetched or await asyncio.gather(*map(self._results, decided[at : at + at_once]))
            results = fetched.pop(0)
            if item.value.keeps_base:
                await keep(self._store, item)
                head, _ = await take_step(self._run, head, unchanged(head), item)
                continue
            if results is None:
                return None
            successor = await foresee(self._run, head, results)
            if successor.state_digest != item.value.state_digest:
                self._say(
                    f"round {item.value.round} does not replay to the state its quorum signed; downloading instead"
                )
                return None
            await self._store.save_results(item.value.round, item.digest, results)
            await keep(self._store, item)
            memory = None if head.vectors is given else head.vectors.hand_on(is_base_read=False)
            head, _ = await take_step(self._run, head, successor, item, memory)
        await self._store.save_snapshot(head.round, (head.base_N, *head.outer_VN))
        return head

    async def _results(self, item: Decided) -> list[Buffer] | None:
        """The encoded results of a round; None if some are missing. Each donor is asked only for the missing ones."""
        if item.value.keeps_base:
            return []
        run, found = self._run.of_round(item.value.round), dict[int, bytes]()
        chunks = range(run.grid.chunks)
        slowest = _SHARE * run.charter.deadlines.slowest_bps / 8 or _SLOWEST_BYTES_PER_S
        for donor in self._donors:
            missing = [chunk for chunk in chunks if chunk not in found]
            limit_s = _STALL_LIMIT_S + sum(map(run.encoded_bytes, missing)) / slowest
            found |= await fetch_results(run, self._caller, donor, item.value, item.digest, missing, limit_s=limit_s)
            if len(found) == len(chunks):
                break
        self._received += sum(map(len, found.values()))
        return [found[chunk] for chunk in chunks] if len(found) == len(chunks) else None

    async def _download(self, mark: Mark) -> tuple[Head | None, bool]:
        """The state at `mark`, or None if the donors cannot complete it; and whether a donor refused it."""
        target = Target(mark.round, mark.state_digest)
        download = Download(self._run, self._caller, self._partials, target, self._liars, self._sink)
        try:
            vectors = await download.run(self._donors)
        finally:
            self._received += download.received_bytes
        if vectors is None:
            return None, download.is_refused
        head = Head(
            mark.round,
            mark.digest,
            mark.electorate,
            StateVectors(*vectors),
            mark.state_digest,
            mark.rules,
            download.leaves,
        )
        return head, False

    def _say(self, text: str) -> None:
        self._sink(events.Note(text=text))
