"""Answers observers with this peer's published figures and its commit records, and with nothing that training made.

    Observe(first) -> Observed(summary, head), ObservedRecord*, Missing      or Refusal

The gate permits every answer, and the ledger has a kind of its own for answers. Their size and number are limited, for
each observer and for all together: rounds come first. A bootstrap node answers without a summary.
"""

from collections import OrderedDict
from collections.abc import Callable

from swarm import growing
from swarm.chain.records import LoadRecord
from swarm.chain.run import Run
from swarm.clock import WallClock, monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.node.reporting.peer_status import PeerStatus
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied

EVERY_S = 0.5
"""An observer that asks more often is told to wait."""
MOST_ANSWERS_PER_S = 32
MOST_RECORDS = 64
MAX_RECORDS_BYTES = 4 * wire.KIB * wire.KIB
"""Limit for the records in one answer; a single longer record is still sent."""
MAX_SUMMARY_BYTES = 64 * wire.KIB
TOO_OFTEN = "too_often"
_REMEMBERED = 1024


class Observatory:
    """One node's answers to observers."""

    def __init__(
        self,
        *,
        run: Run,
        gate: Gate,
        head: Callable[[], int],
        load_record: LoadRecord,
        portrait: PeerStatus | None,
        wall_clock: WallClock,
    ) -> None:
        """`head` returns the newest round with a record here; `portrait` has this node's own figures, if any."""
        self._run = run
        self._gate = gate
        self._head = head
        self._load_record = load_record
        self._portrait = portrait
        self._wall_clock = wall_clock
        self._asked_s: OrderedDict[PeerId, float] = OrderedDict()
        self._second = 0
        self._answered = 0

    async def answer(self, stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
        """Answers one request.

        Raises:
            ProtocolError: the observer asks for an impossible round.
            StreamLostError: the observer has gone.
        """
        if not 0 <= request.first <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {request.first}")
        permit = self._gate.check_observation(
            recipient=stream.remote, is_admitted=is_admitted, admission=self._run.charter.admission.kind
        )
        if isinstance(permit, Denied):
            await stream.send(wire.Refusal(permit.code, permit.reason))
            return
        if not self._has_turn(stream.remote):
            await stream.send(wire.Refusal(TOO_OFTEN, f"at most once in {EVERY_S:g} s"))
            return
        head, sent_bytes = self._head(), 0
        sealed = None
        if self._portrait is not None:
            sealed = self._portrait.sealed(
                self._wall_clock(), may_tell_loss=self._gate.may_tell_loss, with_links=is_admitted
            )
        await stream.send(wire.Observed(sealed, head, growing.THIS), permit)
        if request.first:
            for number in range(request.first, min(head, request.first + MOST_RECORDS - 1) + 1):
                record = self._load_record(number)
                if record is None or (sent_bytes and sent_bytes + len(record) > MAX_RECORDS_BYTES):
                    break
                await stream.send(wire.ObservedRecord(record), permit)
                sent_bytes += len(record)
        await stream.send(wire.Missing())

    def _has_turn(self, peer: PeerId) -> bool:
        """Whether an answer is due: neither this observer nor all together have asked too often lately."""
        now_s = monotonic_s()
        if int(now_s) != self._second:
            self._second, self._answered = int(now_s), 0
        last_s = self._asked_s.get(peer)
        if self._answered >= MOST_ANSWERS_PER_S or (last_s is not None and now_s - last_s < EVERY_S):
            return False
        self._answered += 1
        self._asked_s[peer] = now_s
        self._asked_s.move_to_end(peer)
        if len(self._asked_s) > _REMEMBERED:
            self._asked_s.popitem(last=False)
        return True
