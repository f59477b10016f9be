"""A trainer's side of spot checks: reporting which sequences it has read, and computing cosines as a checker.

A spot check tests whether a peer really trained on the text that it lists in its *claim*. An auxiliary peer, the
coordinator (`coordinator.py`), asks a second trainer, the *checker*, for the cosines between that peer's update and the
gradients of some sequences. Every trainer may play either part.

The trainer has no network, so its node answers the coordinator through files in the scratch folder:

    claim-N.msgpack   written by the trainer: the sequences that it has read for a recent round
    audit.msgpack     written by the node: chunks of other peers' updates, and the sequences to test them against
    cosines.msgpack   written by the trainer: its answer

Only a trainer on the run's open text uses these files, so none of this can carry private data.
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
from swarm.platform.files import remove_file
from swarm.storage.disk import read_file, replace_file
from swarm.vector.grid import Vector
from swarm.vector.threads import in_thread

MAX_CLAIMED = 16_384
"""The number of sequences that a trainer can claim for one round."""
MAX_SAMPLED_ELEMENTS = 2**22
"""The number of elements of each update that a spot check looks at."""
TRANSFER_LIMIT_S = 120.0
_MAX_CLAIMED_ROUNDS = 8
_CLAIM_FILES = 2 * _MAX_CLAIMED_ROUNDS
_TOKEN_SIZES = (1, 2, 4)
"""The sizes in bytes that a stored token can have."""
Request = wire.GetClaim | wire.OpenAudit | wire.GetCosines


def claimed_rounds(run: Run, round_number: int) -> range:
    """Return the recent rounds whose steps are in a round's update.

    If the model is averaged in n fragments, one per round, each update has the steps of the last n rounds.
    """
    count = min(_MAX_CLAIMED_ROUNDS, run.fragments.count)
    return range(max(0, round_number - count) + 1, round_number + 1)


def max_sampled_chunks(run: Run) -> int:
    """Return the number of chunks of each update that a spot check may use."""
    return max(1, MAX_SAMPLED_ELEMENTS // run.grid.chunk_elements)


def chunk_slices(run: Run, round_number: int, chunks: Sequence[int]) -> list[slice]:
    """Return the positions in the whole vector of chunks that are numbered within a round's fragment."""
    global_numbers = run.fragments.chunks(run.fragments.of_round(round_number))
    return [run.fragments.whole.bounds(global_numbers[chunk]) for chunk in chunks]


class SpotCheck(msgspec.Struct, frozen=True):
    """A checker's task: to compute the cosine between each sequence's gradient and each peer's sampled update."""

    opened: wire.OpenAudit
    parts: list[tuple[bytes, ...]]
    """For each checked peer, the sampled chunks of its update, still encoded."""
    sequences: list[bytes]

    def places(self, run: Run) -> list[slice]:
        """Return the positions of the sampled chunks in the whole vector."""
        return chunk_slices(run, self.opened.round, self.opened.chunks)

    def updates(self, run: Run) -> Vector:
        """Decode the sampled chunks into a matrix with one row for each checked peer."""
        ends = np.cumsum([place.stop - place.start for place in self.places(run)])
        updates_Pn = np.empty((len(self.parts), ends[-1]), np.float32)
        for row_n, parts in zip(updates_Pn, self.parts, strict=True):
            for chunk_n, data in zip(np.split(row_n, ends[:-1]), parts, strict=True):
                run.codec.decode_into(data, chunk_n)
        return updates_Pn


class CheckedTrainer(Protocol):
    """What a node needs from its trainer to answer a coordinator."""

    def claim(self, round_number: int) -> wire.Claim:
        """Return the sequences that the trainer has read for a round, or an empty claim if they are unknown."""
        ...

    def give(self, spot_check: SpotCheck, /) -> None:
        """Hand the trainer a spot check to work on."""
        ...

    def cosines(self) -> wire.Cosines:
        """Return the answer to the last spot check that the trainer has finished."""
        ...


class SpotCheckFiles:
    """The files through which a node and its trainer exchange spot checks.

    The node uses the methods of `CheckedTrainer`, and the trainer uses the others. Disk errors are ignored, so a full
    disk only causes spot checks to be skipped.
    """

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch

    def keep_claim(self, round_number: int, claim: wire.Claim) -> None:
        """Save the claim for a round, overwriting that of an old round."""
        self._write(f"claim-{round_number % _CLAIM_FILES}", (round_number, claim))

    def claim(self, round_number: int) -> wire.Claim:
        stored = self._read(f"claim-{round_number % _CLAIM_FILES}", tuple[int, wire.Claim])
        if stored is None:
            return wire.Claim()
        stored_round, claim = stored
        return claim if stored_round == round_number else wire.Claim()

    def give(self, spot_check: SpotCheck) -> None:
        self._write("audit", spot_check)

    def take(self) -> SpotCheck | None:
        """Remove and return the waiting spot check, if there is one."""
        spot_check = self._read("audit", SpotCheck)
        if spot_check is not None:
            with suppress(OSError):
                remove_file(self._scratch / "audit.msgpack")
        return spot_check

    def keep_cosines(self, cosines: wire.Cosines) -> None:
        """Save the answer to a spot check."""
        self._write("cosines", cosines)

    def cosines(self) -> wire.Cosines:
        cosines = self._read("cosines", wire.Cosines)
        return wire.Cosines() if cosines is None else cosines

    def _write(self, name: str, content: object) -> None:
        with suppress(StateError):
            replace_file(self._scratch / f"{name}.msgpack", [msgspec.msgpack.encode(content)], mode=0o600)

    def _read(self, name: str, expected: Any) -> Any:
        """Decode a file as the `expected` type, or return None if it is missing or invalid."""
        with suppress(StateError, ProtocolError):
            return wire.decode(read_file(self._scratch / f"{name}.msgpack") or b"", expected)


async def serve_spot_check(
    run: Run, trainer: CheckedTrainer | None, stream: AuditedStream, request: Request, asker: Passport
) -> None:
    """Answer a coordinator's request. A peer without a trainer on the shared text gives empty answers.

    Raises:
        ProtocolError: The request is malformed, comes from a volunteer, or the run has no spot checks.
    """
    if asker.member == OPEN_MEMBER or not run.charter.weights.audited:
        raise ProtocolError("a spot check by a volunteer, or in a run without spot checks")

    if isinstance(request, wire.GetClaim):
        await stream.send(_collect_claims(run, trainer, request.round))
        return
    if trainer is None:
        await stream.send(wire.Cosines())
        return

    if isinstance(request, wire.OpenAudit):
        async with asyncio.timeout(TRANSFER_LIMIT_S):
            spot_check = await _receive_spot_check(run.of_round(request.round), stream, request)
        await in_thread(trainer.give, spot_check)
    # This may still be the answer to an earlier spot check. The coordinator polls until the id matches.
    await stream.send(trainer.cosines())


def _collect_claims(run: Run, trainer: CheckedTrainer | None, round_number: int) -> wire.Claim:
    """Merge the trainer's claims for all rounds whose steps are in one round's update."""
    claims: list[wire.Claim] = []
    if trainer is not None:
        claims = [trainer.claim(number) for number in claimed_rounds(run, round_number)]
    read = tuple(sequences for claim in claims for sequences in claim.read)
    return wire.Claim(read, any(claim.can_audit for claim in claims))


async def _receive_spot_check(run: Run, stream: AuditedStream, opened: wire.OpenAudit) -> SpotCheck:
    """Receive and validate the chunks and sequences that follow an `OpenAudit`."""
    chunks = opened.chunks
    if not 1 <= len(chunks) <= max_sampled_chunks(run) or max(chunks) >= run.grid.chunks:
        raise ProtocolError(f"a spot check needs 1 to {max_sampled_chunks(run)} of the round's chunks")

    parts_by_peer: list[tuple[bytes, ...]] = []
    max_parts_bytes = len(chunks) * (run.part_bytes(0) + wire.MAX_CHUNK_OVERHEAD_BYTES)
    for _ in range(opened.peers):
        frame = await stream.receive(wire.AuditedParts, max_parts_bytes)
        if len(frame.parts) != len(chunks):
            raise ProtocolError("a spot check with other parts than chunks")
        for chunk, data in zip(chunks, frame.parts, strict=True):
            run.check_part(data, run.grid.length(chunk))
        parts_by_peer.append(frame.parts)

    sequences: list[bytes] = []
    tokens = run.charter.training.sequence_length + 1
    max_sequence_bytes = max(_TOKEN_SIZES) * tokens + wire.MAX_CHUNK_OVERHEAD_BYTES
    for _ in range(opened.sequences):
        piece = await stream.receive(wire.CorpusPiece, max_sequence_bytes)
        if len(piece.data) / tokens not in _TOKEN_SIZES:
            raise ProtocolError("a spot check with a sequence of another length than the run's")
        sequences.append(piece.data)
    return SpotCheck(opened, parts_by_peer, sequences)
