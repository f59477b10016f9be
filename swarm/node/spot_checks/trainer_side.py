"""A trainer's side of audits: its node answers examiners from files in the trainer's scratch folder.

    claim-N.msgpack   by the trainer: the sequences that it has read for a recent round
    audit.msgpack     by the node: other peers' parts, and sequences
    cosines.msgpack   by the trainer: its answer

Only a trainer on the run's open text has such a folder, so none of this can carry private data.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import msgspec
import numpy as np

from swarm.chain.run import Run
from swarm.charter.passport import Passport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.storage.disk import read_file, replace_file
from swarm.vector.grid import Vector
from swarm.vector.turns import in_thread

MAX_CLAIMED = 16_384
"""Sequences of one round."""
MAX_SAMPLED_ELEMENTS = 2**22
TRANSFER_LIMIT_S = 120.0
_MAX_ROUNDS = 8
Request = wire.GetClaim | wire.OpenAudit | wire.GetCosines


def claimed_rounds(run: Run, round_number: int) -> range:
    """The last rounds whose steps are in a round's update: a fragment collects those since its last turn."""
    return range(max(0, round_number - min(_MAX_ROUNDS, run.fragments.count)) + 1, round_number + 1)


def max_sampled_chunks(run: Run) -> int:
    return max(1, MAX_SAMPLED_ELEMENTS // run.grid.chunk_elements)


def chunk_slices(run: Run, round_number: int, chunks: Sequence[int]) -> list[slice]:
    """Where chunks of a round lie in the whole vector."""
    numbers = run.fragments.chunks(run.fragments.of_round(round_number))
    return [run.fragments.whole.bounds(numbers[chunk]) for chunk in chunks]


class SpotCheck(msgspec.Struct, frozen=True):
    """An auditor's work."""

    opened: wire.OpenAudit
    parts: list[tuple[bytes, ...]]
    sequences: list[bytes]

    def places(self, run: Run) -> list[slice]:
        return chunk_slices(run, self.opened.round, self.opened.chunks)

    def updates(self, run: Run) -> Vector:
        """Each peer's parts as a row."""
        ends = np.cumsum([place.stop - place.start for place in self.places(run)])
        found_Pn = np.empty((len(self.parts), ends[-1]), np.float32)
        for row_n, parts in zip(found_Pn, self.parts, strict=True):
            for piece_n, data in zip(np.split(row_n, ends[:-1]), parts, strict=True):
                run.codec.decode_into(data, piece_n)
        return found_Pn


class CheckedTrainer(Protocol):
    def claim(self, round_number: int) -> wire.Claim: ...

    def give(self, audit: SpotCheck) -> None: ...

    def cosines(self) -> wire.Cosines: ...


class SpotCheckFiles:
    """Both ends of the files. A full disk only makes audits fall out."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch

    def keep_claim(self, round_number: int, claim: wire.Claim) -> None:
        self._write(f"claim-{round_number % (2 * _MAX_ROUNDS)}", (round_number, claim))

    def claim(self, round_number: int) -> wire.Claim:
        kept = self._read(f"claim-{round_number % (2 * _MAX_ROUNDS)}", tuple[int, wire.Claim])
        return kept[1] if kept and kept[0] == round_number else wire.Claim()

    def give(self, audit: SpotCheck) -> None:
        self._write("audit", audit)

    def take(self) -> SpotCheck | None:
        if (audit := self._read("audit", SpotCheck)) is not None:
            with suppress(OSError):
                (self._scratch / "audit.msgpack").unlink()
        return audit

    def keep_cosines(self, cosines: wire.Cosines) -> None:
        self._write("cosines", cosines)

    def cosines(self) -> wire.Cosines:
        return self._read("cosines", wire.Cosines) or wire.Cosines()

    def _write(self, name: str, content: object) -> None:
        with suppress(StateError):
            replace_file(self._scratch / f"{name}.msgpack", [msgspec.msgpack.encode(content)], mode=0o600)

    def _read(self, name: str, expected: Any) -> Any:
        with suppress(StateError, ProtocolError):
            return wire.decode(read_file(self._scratch / f"{name}.msgpack") or b"", expected)


async def serve_spot_check(
    run: Run, trainer: CheckedTrainer | None, stream: AuditedStream, request: Request, asker: Passport
) -> None:
    """Answers an examiner. Raises ProtocolError."""
    if asker.member == OPEN_MEMBER or not run.charter.weights.audited:
        raise ProtocolError("an audit by a volunteer, or in a run without audits")
    if isinstance(request, wire.GetClaim):
        claims = [trainer.claim(number) for number in claimed_rounds(run, request.round)] if trainer else []
        read = tuple(sequences for claim in claims for sequences in claim.read)
        await stream.send(wire.Claim(read, any(claim.can_audit for claim in claims)))
        return
    if trainer is not None and isinstance(request, wire.OpenAudit):
        async with asyncio.timeout(TRANSFER_LIMIT_S):
            audit = await _receive(run.of_round(request.round), stream, request)
        await in_thread(trainer.give, audit)
    await stream.send(trainer.cosines() if trainer else wire.Cosines())


async def _receive(run: Run, stream: AuditedStream, opened: wire.OpenAudit) -> SpotCheck:
    chunks, audit = opened.chunks, SpotCheck(opened, [], [])
    if not 1 <= len(chunks) <= max_sampled_chunks(run) or max(chunks) >= run.grid.chunks:
        raise ProtocolError(f"an audit needs 1 to {max_sampled_chunks(run)} of the round's chunks")
    most_bytes = len(chunks) * (run.part_bytes(0) + wire.MAX_CHUNK_OVERHEAD_BYTES)
    for _ in range(opened.peers):
        audit.parts.append(parts := (await stream.receive(wire.AuditedParts, most_bytes)).parts)
        if len(parts) != len(chunks):
            raise ProtocolError("an audit with other parts than chunks")
        for chunk, data in zip(chunks, parts, strict=True):
            run.check_part(data, run.grid.length(chunk))
    tokens = run.charter.training.sequence_length + 1
    for _ in range(opened.sequences):
        piece = await stream.receive(wire.CorpusPiece, 4 * tokens + wire.MAX_CHUNK_OVERHEAD_BYTES)
        if len(piece.data) / tokens not in (1, 2, 4):
            raise ProtocolError("an audit with a sequence of another length than the run's")
        audit.sequences.append(piece.data)
    return audit
