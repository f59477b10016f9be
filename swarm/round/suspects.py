"""Remembers owners whose means were refused, names them, and brings their statements to the next roster.

    a receiver     refuses a mean, and sends its owner's statement with its next joins
    a leader       puts the proofs of its guests into its roster, and the statements that it has refused itself
    the roster     gives those owners no chunks
    the record     bars the authors of proofs for `BARRED_ROUNDS` (`swarm.chain.committee`)

A statement with a false length, or for other bytes, proves nothing by itself. It keeps its author from chunks only
under a leader that has refused the mean. That gives leaders no new power: they may leave any peer out.
"""

from collections.abc import Callable, Set

from swarm import events
from swarm.chain.committee import Service, barred
from swarm.chain.proofs import MOST_REFUSED, is_proof, read_refused, rounds_left
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.inspector import stated_fault

_MOST_KEPT = 256


class Suspects:
    """One peer's refused owners, until a record bars them."""

    def __init__(self, run_id: str, sink: Callable[[events.AnyEvent], None]) -> None:
        self._run_id = run_id
        self._sink = sink
        self._kept: dict[PeerId, tuple[wire.Sealed, wire.MeanMade]] = {}
        self._said: dict[PeerId, int] = {}
        """The last round for which each of them was named."""
        self._barred: frozenset[PeerId] = frozenset()

    def refuse(self, sealed: wire.Sealed, fault: str) -> None:
        """Takes a verified statement whose mean is wrong, and names its author once for each round."""
        made, peer = wire.decode(sealed.payload, wire.MeanMade), sealed.author
        if peer not in self._kept and len(self._kept) >= _MOST_KEPT:
            self._forget(next(iter(self._kept)))
        if peer not in self._kept or _weight(made) >= _weight(self._kept[peer][1]):
            self._kept[peer] = sealed, made
        if self._said.get(peer, -1) < made.round:
            self._said[peer] = made.round
            reason = f"its {'sum' if made.is_sum else 'result'} {fault}"
            self._sink(events.OwnerRefused(round=made.round, peer=peer, reason=reason))

    def hear(self, refused: tuple[wire.Sealed, ...], known: Set[PeerId]) -> None:
        """Takes the proofs in a join or roster against `known` peers. Raises ProtocolError for a forged statement."""
        for sealed, made in zip(refused, read_refused(refused, self._run_id), strict=True):
            if is_proof(made) and sealed.author in known and sealed.author not in self._barred:
                self.refuse(sealed, stated_fault(made))

    @property
    def statements(self) -> tuple[wire.Sealed, ...]:
        """For this peer's next join or roster, the newest last."""
        return tuple(sealed for sealed, _ in self._kept.values())[-MOST_REFUSED:]

    def follow(self, round_number: int, service: Service) -> None:
        """Takes the service on record after a round. Names the newly barred peers, and forgets their statements."""
        before, now = self._barred, barred(service)
        self._barred = frozenset(now)
        for peer in sorted(now.keys() - before):
            self._sink(events.OwnerBarred(round=round_number, peer=peer, rounds=now[peer]))
        for peer, (_, made) in [*self._kept.items()]:
            if peer in now or not rounds_left(made, round_number + 1):
                self._forget(peer)

    def _forget(self, peer: PeerId) -> None:
        del self._kept[peer], self._said[peer]


def _weight(made: wire.MeanMade) -> tuple[bool, int]:
    """The newest proof bars for longest. An owner can sign one against itself for any round."""
    return is_proof(made), made.round
