"""The built-in trainer's part in audits: it lists the sequences that it has read, and computes gradients for others.

The gradients are of the trainer's present weights, so no base is loaded (`swarm.node.audits`).

Shapes: P audited peers, n elements of their parts, L tokens.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

import numpy as np
import torch

from peers.data.shards.provided import Start
from peers.machine.device import NoMemoryError
from peers.training.step import InnerStep
from swarm.chain.run import Run
from swarm.clock import process_s
from swarm.diloco.buffers import vector_by_config
from swarm.net import wire
from swarm.node.audits.trainer_side import MOST_CLAIMED, Audit, AuditFiles, cosines_with
from swarm.vector.flatten import TensorSpan, places
from swarm.vector.grid import Vector


class Auditing:
    """Of the first rank."""

    def __init__(self, run: Run, step: InnerStep, files: AuditFiles, starts: deque[Start | None]) -> None:
        """`starts` gets the place of every sequence that is drawn."""
        self._run, self._step, self._files, self._starts = run, step, files, starts
        self._claimed = 0
        self._work: Iterator[None] = iter(())

    def claim(self, round_number: int, taken: int) -> None:
        """Call it before each update, with the number of all sequences that steps have taken."""
        starts = [self._starts.popleft() for _ in range(min(len(self._starts), taken - self._claimed))]
        self._claimed, by_shard = taken, defaultdict[tuple[str, int, wire.TokenBytes], list[int]](list)
        for shard, token_bytes, at in islice(filter(None, starts), MOST_CLAIMED):
            by_shard[*shard, token_bytes].append(at)
        read = tuple(wire.Sequences(*shard, tuple(found)) for shard, found in by_shard.items())
        self._files.keep_claim(round_number, wire.Claim(read, self._can_audit))

    @property
    def _can_audit(self) -> bool:
        """Ranks would have to pass single sequences together, and streamed layers would travel for each of them."""
        return self._step.options.ranks.count == 1 and self._step.rung != "streamed"

    def advance(self) -> None:
        """Call it between steps. It passes half a batch, so that the trainer's own update stays on time."""
        if not self._can_audit:
            return
        if (audit := self._files.take()) is not None:
            self._work = self._passes(audit)
        with suppress(NoMemoryError):  # the examiner asks another peer
            deque(islice(self._work, -(-self._step.rows // 2)), maxlen=0)

    def _passes(self, audit: Audit) -> Iterator[None]:
        run, step, seconds, rows = self._run, self._step, 0.0, list[tuple[float, ...]]()
        wanted, directions_Pn = audit.places(run), audit.directions(run)
        spans = places(vector_by_config(step.model, run.charter.model)[0])
        vocabulary = step.model.get_input_embeddings().num_embeddings
        for data in audit.sequences:
            yield
            torch.zeros((), device=step.device.kind).item()  # the device may still be at the last step
            began_s = process_s()
            tokens_L = np.frombuffer(data, f"<u{len(data) // (step.training.sequence_length + 1)}").astype(np.int64)
            # A false claim can name bytes that are no tokens.
            step.accumulator.backward(torch.from_numpy(tokens_L % vocabulary)[None])
            rows.append(cosines_with(directions_Pn, np.concatenate([_gradient(spans, place) for place in wanted])))
            seconds += process_s() - began_s
        self._files.keep_cosines(wire.Cosines(audit.opened.id, tuple(rows), seconds))


def _gradient(spans: Sequence[TensorSpan], place: slice) -> Vector:
    found_n = torch.zeros(place.stop - place.start)
    for span in spans:
        start, stop = max(span.start, place.start), min(span.stop, place.stop)
        if start < stop and span.whole.grad is not None:
            piece = span.whole.grad.reshape(-1)[start - span.start : stop - span.start]
            found_n[start - place.start : stop - place.start] = piece.cpu()
    return found_n.numpy()
