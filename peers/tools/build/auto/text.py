"""Packs an automatic build's text as the peer does, and divides what is held out.

The *validation* sample chooses the best step. The *test* samples give the reported losses, which that choice therefore
cannot flatter. *Canaries* are random secrets that are planted in the batches, to test for memorisation.

Shapes: H held-out sequences, or B of a batch, of L tokens each, plus the token to predict; T tokens of a canary.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import blake3
import numpy as np
from numpy.typing import NDArray

from peers.data.batches import own_seed
from peers.data.gather import DataFile, read_beginnings
from peers.data.masks import BEGINS, NO_TARGET, begins_document, mask_prompts, sequence_of
from peers.data.shards.chat_files import has_conversations
from peers.data.shards.held_out import what_is_held_out
from peers.data.shards.manifest import read_manifest
from peers.data.shards.own import packed_text
from peers.data.shards.pinned import read_pins
from peers.data.shards.sampler import PackedSampler
from peers.models.chat_scoring import answer_bytes, first_answers
from peers.models.packing import PackedText, packed_among
from peers.models.reading import Reading, encoder
from peers.models.scoring import MAX_SCORED_BYTES
from peers.terminal.figures import format_size
from peers.tools.build.jobs import PACKED_FOLDER, AutoJob, HeldOutPart
from swarm.clock import process_s
from swarm.errors import DataError
from swarm.sovereignty.uses import Use
from swarm.text.escaping import printable

Tokens = NDArray[np.int64]

_MIN_HELD_OUT = 4
"""Fewer held-out sequences are all needed for the test."""
_MIN_VALIDATION_SEQUENCES = 8
_VALIDATION_SHARE = 0.02
"""A check scores this share of the sequences that are trained on. A forward pass costs about a third of a step."""
_REPORT_INTERVAL_S = 10.0


@dataclass(frozen=True)
class Sample:
    """Sequences to score, with the size of each one's targets."""

    tokens_HL: Tokens
    sizes_bytes: tuple[int, ...]

    @property
    def digest(self) -> str:
        return blake3.blake3(self.tokens_HL.tobytes()).hexdigest()


class BuildText:
    """The member's text in the run's tokens.

    Attributes:
        sequences: The number of sequences in an epoch.
        validation: The sample that chooses the best step, or None if too little is held out.
        tests: The samples for the report, by language. That of the held-out training text has the key None.
    """

    def __init__(self, job: AutoJob, reading: Reading, tell: Callable[[str], None]) -> None:
        """Pack the text, unless an earlier try has. Raises DataError or ModelError."""
        self._job = job
        self._reading = reading
        packed = packed_among(job.data.trained)
        if packed is None or packed.tokenizer_digest != job.charter.model.tokenizer_digest:
            packed = PackedText(_pack(job, reading, tell))
        self.packed = packed
        folder = packed.shards[0].parent
        sampler = self._sampler(0)
        for warning in sampler.warnings:
            tell(warning)
        self.sequences = sampler.count

        held_out = list(sampler.held_out())
        part = HeldOutPart(sequences=[row.tolist() for row in held_out], has_bos=job.charter.training.bos)
        self.held_out_digest = part.digest
        digests = [part.digest, *(shard.digest for shard in read_manifest(folder).shards)]
        self.digest = blake3.blake3(" ".join(digests).encode()).hexdigest()

        settings = job.settings
        size = max(_MIN_VALIDATION_SEQUENCES, int(_VALIDATION_SHARE * settings.steps * settings.batch_size))
        self.validation: Sample | None = None
        self.notes: list[str] = _notes_on_trained_samples(job, folder)
        if len(held_out) >= _MIN_HELD_OUT:
            # Alternating between the two samples gives each a share of every data set.
            self.validation = self._sample(held_out[1::2], size)
            held_out = held_out[::2]
        else:
            self.notes.append(
                f"too little held-out text to choose the best step ({len(held_out)} of {_MIN_HELD_OUT} sequences), so "
                "the build reads your text once at most and keeps its last step. Add a data set to hold more out: "
                f"{what_is_held_out(settings.sequence_length)}"
            )

        texts: dict[str | None, list[Tokens]] = {None: held_out}
        for language, files in job.scoring.held_out.items():
            texts[language] = self._read_evaluation_text(files)
            if not texts[language]:
                raise DataError(f"the evaluation data in {language!r} has no text to score: mend it, or remove it")
        self.tests = {language: self._sample(rows, 2 * size) for language, rows in texts.items() if rows}

    def batches(self, steps_before: int) -> Iterator[Tokens]:
        """Yield the batches that follow so many steps in the peer's order, in which unseen text comes first."""
        return self._sampler(steps_before).batches()

    def with_canary(self, tokens_BL: Tokens, canary: str) -> Tokens:
        """Return a batch whose first sequence begins with a canary. Raises DataError if that does not fit."""
        tokens_BL = tokens_BL.copy()
        sequence_L = tokens_BL[0]
        canary_T = np.array([self._reading.boundary, *encoder(self._reading)(canary.encode())], np.int64)
        if len(canary_T) > len(sequence_L):
            raise DataError(
                f"the run's sequences are too short for a canary of {len(canary_T)} tokens, so nobody could tell "
                "what the build memorises: use `tapestry build run` with a recipe"
            )
        if begins_document(sequence_L[0]):
            canary_T[0] |= BEGINS | NO_TARGET
        sequence_L[:] = np.concatenate([canary_T, sequence_L])[: len(sequence_L)]
        return tokens_BL

    def _sampler(self, steps_before: int) -> PackedSampler:
        settings = self._job.settings
        seed = own_seed(settings.seed, self._job.peer.peer)
        drawn = steps_before * settings.batch_size
        return PackedSampler(self.packed.shards, settings.batch_size, settings.sequence_length, seed, drawn)

    def _sample(self, sequences: Sequence[Tokens], limit: int) -> Sample:
        """Return up to `limit` evenly spaced sequences, so that every data set has its share."""
        count = min(limit, len(sequences))
        chosen = [sequences[number * len(sequences) // count] for number in range(count)]
        sizes = (max(1, answer_bytes(sequence_L[1:], self._reading.tokenizer)) for sequence_L in chosen)
        return Sample(np.stack(chosen), tuple(sizes))

    def _read_evaluation_text(self, files: Sequence[DataFile]) -> list[Tokens]:
        reading = self._reading
        length = self._job.settings.sequence_length
        chats = [file for file in files if has_conversations(file)]
        sequences = [row_L for piece in first_answers(chats, reading, length) for row_L in piece.tokens_bL]

        ids = encoder(reading)(read_beginnings([file for file in files if file not in chats], MAX_SCORED_BYTES))
        first_token = reading.boundary if reading.bos is None else reading.bos
        for start in range(0, len(ids), length):
            window = [first_token, *ids[start : start + length]]
            sequences.append(sequence_of([mask_prompts(window, [True] * len(window))], length))
        return sequences


def _notes_on_trained_samples(job: AutoJob, folder: Path) -> list[str]:
    """Name the scored data sets whose text the Shared Base may have seen."""
    shared = [dataset for dataset in job.data.rules.datasets if Use.SHARED_BASE in dataset.uses]
    samples = read_pins(folder).samples
    chosen_anew = {sample.dataset for sample in samples if sample.may_be_trained_on or not sample.is_inherited}
    for_evaluation = {
        dataset.name for dataset in shared if Use.EVALUATION in dataset.uses and Use.SOVEREIGN_BUILD not in dataset.uses
    }
    names = [dataset.name for dataset in shared if dataset.name in chosen_anew | for_evaluation]
    if not names:
        return []
    listed = printable(", ".join(names))
    return [f"the Shared Base may have trained on the scored text of {listed}, which would flatter it and the build"]


def _pack(job: AutoJob, reading: Reading, tell: Callable[[str], None]) -> Path:
    """Make a packed copy for this build. The peer's may be outdated, and lacks data sets that are only for builds."""
    read_bytes = 0
    told_s = process_s()

    def on_read(size_bytes: int) -> None:
        nonlocal read_bytes, told_s
        read_bytes += size_bytes
        if process_s() - told_s >= _REPORT_INTERVAL_S:
            told_s = process_s()
            tell(f"packing your text into tokens: {format_size(read_bytes)}")

    tell_once = cache(tell)  # a remark may come both as a warning and for the owner

    def tell_owner(lines: list[str]) -> None:
        for line in lines:
            tell_once(line)

    location = Path(job.out, PACKED_FOLDER)
    location.mkdir(exist_ok=True)
    digest = job.charter.model.tokenizer_digest
    return packed_text(
        job.data,
        location,
        reading.encoding,
        digest,
        on_read,
        tell_once,
        reading.folder,
        tell_owner,
        sequence_length=job.settings.sequence_length,
        inherited=job.inherited,
    )
