"""Secure sums with the methods of `Sums`: owners see only masked parts, and the loss of one peer ends the attempt."""

from collections.abc import Callable

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.net.audited import AuditedStream
from swarm.reduce.attempt import Attempt
from swarm.reduce.delivery import Contribution
from swarm.reduce.reduction import Sums
from swarm.reduce.secure.lane import MaskedLane
from swarm.reduce.secure.masked_open_sums import MaskedOpenSums
from swarm.reduce.secure.owner import MaskedOwner
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.reduce.secure.stage import Stage
from swarm.vector.chunk_store import ChunkStore


class MaskedSums(Sums):
    """The secure sums of one attempt, as one peer takes part in them."""

    def __init__(
        self, run: Run, roster: Roster, contribution: Contribution | None, stage: Stage, store: ChunkStore
    ) -> None:
        parts = MaskedParts(run, contribution, stage, roster.weights[stage.seat], store)
        self._masked = MaskedOpenSums(run, roster, stage, parts)
        super().__init__(parts, self._masked)
        self.stage = stage

    def owner(self, attempt: Attempt) -> MaskedOwner:
        self._attempt = attempt
        self._owner = MaskedOwner(attempt, self._masked, self.stage)
        return self._owner

    def begin(self, abandon: Callable[[str], None]) -> None:
        self.stage.on_change = self._owner.look_again
        self.stage.on_end = abandon
        self.stage.start()
        if self.stage.gives and self.delivery.contribution is None:
            self.stage.fail(Code.INCOMPLETE, "this peer's own gate lets nothing out")

    def lane(self, stream: AuditedStream, seat: int) -> MaskedLane:
        return MaskedLane(stream, self.stage, seat, self._attempt.heard)

    def go_on_without(self, lost: str) -> bool:
        self.stage.fail(Code.MEMBER_LOST, lost)
        return False

    def close(self) -> None:
        super().close()
        self.stage.close()
