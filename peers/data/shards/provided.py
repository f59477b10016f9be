"""The run's own text for the built-in trainer: shards that the node has fetched, a few at a time.

The trainer reads its portions (`swarm.corpora.shares`) one after the other. It never waits for them: while it has none,
it reads spare shards in its own order, and without those it draws from the last shards again.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Event, Lock

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from peers.data.shards.layout import Shard, files_of
from peers.data.shards.sampler import PackedSampler, TooShortError
from peers.data.shards.text import shard_path
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.corpora.mailbox import Portion, ShardId, TrainerProgress, Turn
from swarm.errors import DataError, NetworkError, StateError
from swarm.net.wire import TokenBytes
from swarm.node.training.link import TrainerEnd
from swarm.storage.disk import read_file, replace_file

POSITION_FILE, _PORTION_NAME = "drawn.json", "drawn-portion.json"
_POLL_INTERVAL_S = 0.5
_REMEMBERED = 128
"""Finished shards of portions. A peer holds fewer than these at any time."""
_AGAIN = 2**32
_MAX_SHORT = 20
"""Shards may be shorter than a sequence so many times in a row."""
NO_TEXT = "the run provides no text any more: give --data, a folder of text of your own"
SequenceStart = tuple[ShardId, TokenBytes, int]
"""Where a sequence begins, in tokens."""


class _Drawn(msgspec.Struct, frozen=True, kw_only=True):
    corpus: str
    seed: int
    sequence_length: int
    sequences: int


class CorpusPosition:
    """One peer's place in one corpus."""

    def __init__(self, folder: Path, training: Training, seed: int, corpus: str, name: str = POSITION_FILE) -> None:
        """`corpus` is the digest of the text."""
        self._path = folder / name
        self._now = _Drawn(corpus=corpus, seed=seed, sequence_length=training.sequence_length, sequences=0)

    def load(self) -> int:
        """Sequences that an earlier trainer drew; 0 if it had another text, seed or sequence length."""
        try:
            before = msgspec.json.decode(read_file(self._path) or b"{}", type=_Drawn)
        except (StateError, msgspec.DecodeError):
            return 0
        return before.sequences if msgspec.structs.replace(before, sequences=0) == self._now else 0

    def keep(self, sequences: int) -> None:
        """Notes the number of drawn sequences. Raises StateError if the disk refuses."""
        now = msgspec.structs.replace(self._now, sequences=sequences)
        replace_file(self._path, [msgspec.json.encode(now)], mode=0o600)


class NoShardError(DataError):
    """The node offers no shard now, and no earlier one is left."""


class ProvidedText:
    """The shards that the node offers in the scratch folder, as an endless stream of batches."""

    def __init__(
        self, scratch: Path, training: Training, seed: int, starts: deque[SequenceStart | None] | None = None
    ) -> None:
        """`starts` gets the place of every sequence that is drawn; None for one of conversations."""
        self._starts = starts
        self.sentences: list[str] = []
        """Warnings on data that is cut or skipped. They come from the first shards that have any."""
        self._scratch = scratch
        self._training = training
        self._seed = seed
        self._trained = mailbox.read_progress(scratch)
        self._reading: tuple[CorpusPosition, PackedSampler] | None = None
        self._keeping = Lock()
        """The thread that draws and the one that steps both note the place."""

    def await_first(self, end: TrainerEnd) -> Path | None:
        """Waits for the first shard. Returns the folder of its corpus; None if the run withdraws the text.

        Raises:
            NetworkError: the node ended before there was any text.
        """
        while not (offered := mailbox.read_offer(self._scratch)).turns:
            if offered.is_withdrawn:
                return None
            if end.has_message(_POLL_INTERVAL_S):
                raise NetworkError("the node ended before there was any text")
        return Path(offered.turns[0].path).parent

    @property
    def has_shard(self) -> bool:
        return bool(self._coming())

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """An endless stream of [B, L+1] arrays of tokens; a portion's last one may be shorter. Needs a shard.

        Raises:
            DataError: no shard can be read any more, or all are too short.
        """
        turns: Sequence[Turn] = ()
        short, cause = 0, ""
        while True:
            coming = self._coming()
            turns, is_again = coming or turns, not coming
            if not turns:
                raise NoShardError(NO_TEXT)
            try:
                paths = [shard_path(Path(turn.path)) for turn in turns]
                if self._may_do(paths):
                    yield from self._pass(turns, paths, is_again=is_again)
                    short = 0
                    continue
            except TooShortError as error:
                cause = f": {error}"
            except DataError:
                if set(turns) <= set(mailbox.read_offer(self._scratch).turns):
                    raise
                turns = ()  # the run has withdrawn them
                continue
            short += 1
            if short > _MAX_SHORT:
                length = self._training.sequence_length
                raise DataError(f"the run's shards are too short for sequences of {length:,}{cause}")
            self._drew(turns)
            Event().wait(_POLL_INTERVAL_S)  # until the node has seen the note

    def held_out(self) -> NDArray[np.int64]:
        """[H, L+1] tokens of the first shards that no peer trains on. Raises DataError if a shard cannot be read."""
        return self._held_out_of([shard_path(Path(turn.path)) for turn in self._coming()])

    def shared_held_out(self) -> NDArray[np.int64]:
        """[H, L+1] tokens that all peers score; H is 0 if the node offers none. Raises DataError."""
        path = mailbox.read_offer(self._scratch).held_out
        return self._held_out_of([shard_path(Path(path))] if path else [])

    def _held_out_of(self, paths: Sequence[Path]) -> NDArray[np.int64]:
        training = self._training
        try:
            return PackedSampler(paths, training.batch_size, training.sequence_length, self._seed).held_out()
        except TooShortError:
            return np.empty((0, training.sequence_length + 1), np.int64)

    def _may_do(self, paths: Sequence[Path]) -> bool:
        """Whether shards have conversations, or text for more than two sequences."""
        found = [(len(shard.tokens_T), shard.has_conversations) for shard in map(Shard, paths)]
        return any(has for _, has in found) or sum(size for size, _ in found) > 2 * self._training.sequence_length

    def keep(self, sequences: int) -> None:
        """Notes the place for a restart. The restart skips batches that were read ahead."""
        if (reading := self._reading) is not None:
            place, sampler = reading
            with self._keeping:
                place.keep(sampler.drawn)

    def _coming(self, begun: Portion | None = None) -> Sequence[Turn]:
        """The next shards to draw from together: of one portion, the `begun` one if it is still offered, or spares."""
        offered = mailbox.read_offer(self._scratch)
        new = [turn for turn in offered.turns if not self._trained.has_read(turn)]
        new = [turn for turn in new if begun and turn.portion == begun] or new
        return [turn for turn in new if (turn.epoch, turn.portion) == (new[0].epoch, new[0].portion)][: offered.at_once]

    def _pass(self, turns: Sequence[Turn], paths: Sequence[Path], *, is_again: bool) -> Iterator[NDArray[np.int64]]:
        """Yields a portion, or every token of other shards, once. Stops early if the node offers better text."""
        self._tell(replace(self._trained, now=tuple(turn.shard for turn in turns)))
        training, portion = self._training, None if is_again else turns[0].portion
        seed = portion.epoch + 2 * _AGAIN if portion else (self._seed + turns[0].epoch + is_again * _AGAIN) % 2**64
        sampler = PackedSampler(paths, training.batch_size, training.sequence_length, seed)
        self.sentences = self.sentences or [f"in shards of the run's text: {each}" for each in sampler.sentences]
        named, start, stop = " ".join(f"{one.epoch} {one.shard[0]} {one.shard[1]}" for one in turns), 0, sampler.count
        if portion:
            start, stop = (sampler.count * edge // portion.tokens for edge in (portion.start, portion.stop))
            named += f" from {start}"
        place = CorpusPosition(self._scratch, training, seed, named, _PORTION_NAME if portion else POSITION_FILE)
        sampler.drawn = 0 if is_again else max(start, place.load())
        self._reading, batches = None if is_again else (place, sampler), sampler.batches()
        shard_of = {files_of(path)[0]: turn.shard for path, turn in zip(paths, turns, strict=True)}
        while (left := stop - sampler.drawn) > 0:
            batch_BL = next(batches)[: left if portion else None]
            if self._starts is not None:
                self._starts.extend(at and (shard_of[at[0]], *at[1:]) for at in sampler.starts[: len(batch_BL)])
            yield batch_BL
            coming = self._coming(portion) if sampler.drawn < stop else ()
            if coming and (is_again or coming[0].portion != portion):
                with suppress(StateError):
                    self.keep(sampler.drawn)
                return
        if not is_again:
            self._drew(turns)

    def _drew(self, turns: Sequence[Turn]) -> None:
        """Notes that these shards, all of one portion or epoch, were drawn."""
        epoch, shards, trained = turns[0].epoch, tuple(turn.shard for turn in turns), self._trained
        if portion := turns[0].portion:
            finished = (*trained.portions, *((portion, shard) for shard in shards))
            self._tell(replace(trained, portions=finished[-_REMEMBERED:], now=shards))
        else:
            before = trained.done if trained.epoch == epoch else ()
            self._tell(replace(trained, epoch=epoch, done=tuple(dict.fromkeys((*before, *shards))), now=shards))

    def _tell(self, trained: TrainerProgress) -> None:
        self._trained = trained
        with suppress(StateError):  # if the disk is full, a restart repeats some text
            mailbox.write_progress(self._scratch, trained)
