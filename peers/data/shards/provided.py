"""Feeds the built-in trainer from a run's shared corpus, whose shards the node downloads a few at a time.

A *shard* is one file of the corpus's tokens. The node and the trainer communicate through files in the scratch
folder, the *mailbox* (`swarm.corpora.mailbox`). The node offers *turns*, each of which is one downloaded shard to be
read in one epoch, and the trainer notes which of them it has read.

The trainer never waits for a download once it has begun. It reads the first of these that is available:

1. A *portion*: a range of the sequences of some shards that is assigned to this peer, so that peers do not train on the
   same text (`swarm.corpora.portions`). All peers shuffle these shards alike.
2. *Spare* shards, which are offered without a portion. The trainer reads them whole, in its own order.
3. A *repeat* of the shards that it read last.

It reads none of these from a corpus that the run has removed, even if their files are still open or on offer.

Shapes: B sequences of L tokens each plus the one to predict; H held-out sequences.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Event, Lock

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from peers.data.shards.layout import Shard, files_of
from peers.data.shards.resuming import POSITION_FILE, CorpusPosition
from peers.data.shards.sampler import PackedSampler, TooShortError, held_out_by_position
from peers.data.shards.text import shard_path
from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.corpora import mailbox
from swarm.corpora.mailbox import NamedCorpora, Portion, ShardId, TrainerProgress, Turn
from swarm.errors import DataError, NetworkError, StateError
from swarm.net.wire import TokenBytes
from swarm.node.training.link import TrainerEnd

_PORTION_POSITION_FILE = "drawn-portion.json"
_POLL_INTERVAL_S = 0.5
_MAX_REMEMBERED_SHARDS = 128
"""How many finished shards of portions are remembered. A peer holds fewer than this at any time."""
_REPEAT_SEED_OFFSET = 2**32
_PORTION_SEED_OFFSET = 2 * 2**32
_MAX_SHORT_IN_A_ROW = 20
"""How often in a row the offered shards may be too short for a sequence, before that is an error."""
NO_TEXT = "the run provides no text any more: give --data, a folder of text of your own"
SequenceStart = tuple[ShardId, TokenBytes, int]
"""Where a sequence begins: its shard, the size of that shard's tokens, and its offset in tokens."""


class NoShardError(DataError):
    """The node offers no shard now, and no earlier one is left."""


class ProvidedText:
    """The shards of one corpus that the node offers in the scratch folder, as an endless stream of batches."""

    def __init__(
        self,
        scratch: Path,
        training: Training,
        seed: int,
        starts: deque[SequenceStart | None] | None = None,
        read_named: Callable[[], NamedCorpora] = NamedCorpora,
    ) -> None:
        """Read the mailbox in `scratch`.

        Args:
            starts: Receives the start of every drawn sequence, or None for chat data.
            read_named: Returns the corpora that the charter names now.
        """
        self._read_named = read_named
        self._starts = starts
        self.warnings: list[str] = []
        """Warnings about data that is cut or skipped. They come from the first shards that have any."""
        self.last_corpora: frozenset[str] = frozenset()
        """The digests of the corpora that the last batch was drawn from."""
        self._scratch = scratch
        self._training = training
        self._seed = seed
        self._progress = mailbox.read_progress(scratch)
        self._current: tuple[CorpusPosition, PackedSampler] | None = None
        """The sampler in use and the file for its position, or None while old shards are repeated."""
        self._position_lock = Lock()
        """Both the thread that draws batches and the one that trains store the position."""

    def await_first(self, end: TrainerEnd, limit_s: float = math.inf) -> Path | None:
        """Wait for the first shard, and return the folder of its corpus, or None if the run withdraws the text.

        Args:
            end: the trainer's end of its connection to the node.
            limit_s: how long to wait.

        Raises:
            NetworkError: the node ended before there was any text.
            TimeoutError: no shard came within the limit.
        """
        deadline_s = process_s() + limit_s
        while True:
            offer = mailbox.read_offer(self._scratch)
            if offer.turns:
                return Path(offer.turns[0].path).parent
            if offer.is_withdrawn:
                return None
            if end.has_message(_POLL_INTERVAL_S):
                raise NetworkError("the node ended before there was any text")
            if process_s() >= deadline_s:
                raise TimeoutError

    @property
    def has_shard(self) -> bool:
        """Whether the node offers a shard that has not been read yet."""
        return bool(self._next_turns())

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """Yield [B, L+1] arrays of tokens without end. The last batch of a portion may have fewer sequences.

        Raises:
            NoShardError: no shard is offered, and there is none to repeat.
            DataError: an offered shard cannot be read, or all are too short.
        """
        turns: Sequence[Turn] = ()
        short_in_a_row = 0
        too_short_cause = ""
        while True:
            new_turns = self._next_turns()
            is_repeat = not new_turns
            if new_turns:
                turns = new_turns
            elif mailbox.read_offer(self._scratch).is_withdrawn or self._has_removed_text(turns):
                turns = ()  # The node may have been unable to delete their files.
            if not turns:
                self._current = None  # Its sampler keeps the shards open.
                raise NoShardError(NO_TEXT)

            try:
                paths = [shard_path(Path(turn.path)) for turn in turns]
                if self._has_enough_text(paths):
                    yield from self._read_turns(turns, paths, is_repeat=is_repeat)
                    short_in_a_row = 0
                    continue
            except TooShortError as error:
                too_short_cause = f": {error}"
            except DataError:
                is_still_offered = set(turns) <= set(mailbox.read_offer(self._scratch).turns)
                if is_still_offered and not self._has_removed_text(turns):
                    raise
                turns = ()  # the run has withdrawn these shards
                continue

            # The shards are too short, so report them as read in order to get others.
            short_in_a_row += 1
            if short_in_a_row > _MAX_SHORT_IN_A_ROW:
                length = self._training.sequence_length
                raise DataError(f"the run's shards are too short for sequences of {length:,}{too_short_cause}")
            self._note_finished(turns)
            Event().wait(_POLL_INTERVAL_S)  # give the node time to see the note

    def shared_held_out(self) -> NDArray[np.int64]:
        """Return the [H, L+1] tokens for the loss in the records. H is 0 if none are offered. Raises DataError."""
        path = mailbox.read_offer(self._scratch).held_out
        return held_out_by_position([shard_path(Path(path))] if path else [], self._training.sequence_length)

    def keep(self, sequences: int) -> None:
        """Store the position for a restart.

        The argument is ignored in favour of the sampler's own count, so a restart skips batches that were read ahead.
        """
        current = self._current  # read it once, because another thread may replace it
        if current is not None:
            position, sampler = current
            with self._position_lock:
                position.keep(sampler.drawn)

    def _has_enough_text(self, paths: Sequence[Path]) -> bool:
        """Return whether the shards have conversations, or text for more than two sequences."""
        tokens = 0
        has_conversations = False
        for shard in map(Shard, paths):
            tokens += len(shard.tokens_T)
            has_conversations |= shard.has_conversations
        return has_conversations or tokens > 2 * self._training.sequence_length

    def _has_removed_text(self, turns: Sequence[Turn]) -> bool:
        """Return whether any of these turns is of a corpus that the charter no longer names."""
        return not self._read_named().include(_corpora_of(turns))

    def _next_turns(self, current_portion: Portion | None = None) -> Sequence[Turn]:
        """Return the unread turns to draw from together, which are all of one portion or all spares of one epoch.

        If `current_portion` is still offered, it takes precedence.
        """
        offer = mailbox.read_offer(self._scratch)
        named = self._read_named()
        permitted = [turn for turn in offer.turns if named.include([turn.shard[0]])]
        unread = [turn for turn in permitted if not self._progress.has_read(turn)]
        if current_portion:
            of_current_portion = [turn for turn in unread if turn.portion == current_portion]
            if of_current_portion:
                unread = of_current_portion
        if not unread:
            return []

        first = unread[0]
        alike = [turn for turn in unread if turn.epoch == first.epoch and turn.portion == first.portion]
        return alike[: offer.at_once]

    def _read_turns(
        self, turns: Sequence[Turn], paths: Sequence[Path], *, is_repeat: bool
    ) -> Iterator[NDArray[np.int64]]:
        """Yield the batches of a portion, or of one pass over other shards, until there is a reason to switch."""
        self._publish(replace(self._progress, now=tuple(turn.shard for turn in turns)))
        portion = None if is_repeat else turns[0].portion
        seed = self._seed_for(turns[0].epoch, portion, is_repeat=is_repeat)
        sampler = PackedSampler(paths, self._training.batch_size, self._training.sequence_length, seed)
        if not self.warnings:
            self.warnings = [f"in shards of the run's text: {sentence}" for sentence in sampler.warnings]

        sequences = _sequences_to_read(sampler.count, portion)
        if is_repeat:
            self._current = None
        else:
            position = self._position_of(turns, seed, sequences.start)
            sampler.drawn = max(sequences.start, position.load())
            self._current = (position, sampler)

        batches = sampler.batches()
        self.last_corpora = _corpora_of(turns)
        shard_ids = {files_of(path)[0]: turn.shard for path, turn in zip(paths, turns, strict=True)}
        while sampler.drawn < sequences.stop:
            sequences_left = sequences.stop - sampler.drawn
            batch_BL = next(batches)
            if portion:
                batch_BL = batch_BL[:sequences_left]
            self._note_starts(sampler, len(batch_BL), shard_ids)
            yield batch_BL

            if sampler.drawn < sequences.stop and self._should_switch(turns, portion, is_repeat=is_repeat):
                with suppress(StateError):
                    self.keep(sampler.drawn)
                return
        if not is_repeat:
            self._note_finished(turns)

    def _position_of(self, turns: Sequence[Turn], seed: int, first_sequence: int) -> CorpusPosition:
        """Return the stored position in these turns. A portion and spare shards each have a file of their own."""
        text_id = " ".join(f"{turn.epoch} {turn.shard[0]} {turn.shard[1]}" for turn in turns)
        if turns[0].portion:
            portion_id = f"{text_id} from {first_sequence}"
            return CorpusPosition(self._scratch, self._training, seed, portion_id, _PORTION_POSITION_FILE)
        return CorpusPosition(self._scratch, self._training, seed, text_id, POSITION_FILE)

    def _should_switch(self, turns: Sequence[Turn], current_portion: Portion | None, *, is_repeat: bool) -> bool:
        """Return whether to switch: from removed text, from a repeat to any new shards, or to another portion."""
        if self._has_removed_text(turns):
            return True
        new_turns = self._next_turns(current_portion)
        return bool(new_turns) and (is_repeat or new_turns[0].portion != current_portion)

    def _seed_for(self, epoch: int, portion: Portion | None, *, is_repeat: bool) -> int:
        """Return the seed that shuffles some shards. The offsets give portions, spares and repeats different orders."""
        if portion:
            # All peers shuffle these shards alike, so that their portions do not overlap.
            return portion.epoch + _PORTION_SEED_OFFSET
        offset = _REPEAT_SEED_OFFSET if is_repeat else 0
        return (self._seed + epoch + offset) % 2**64

    def _note_starts(self, sampler: PackedSampler, count: int, shard_ids: dict[Path, ShardId]) -> None:
        """Remember where the first `count` sequences of the sampler's last batch begin."""
        if self._starts is None:
            return
        for start in sampler.starts[:count]:
            if start is None:
                self._starts.append(None)
            else:
                self._starts.append((shard_ids[start.file], start.token_bytes, start.offset))

    def _note_finished(self, turns: Sequence[Turn]) -> None:
        """Tell the node that these turns, which are all of one portion or epoch, have been read."""
        # In the progress, `portions` lists the finished shards of portions, `done` has the finished spare shards of
        # `epoch`, and `now` has the shards that are in use.
        old = self._progress
        shards = tuple(turn.shard for turn in turns)
        epoch = turns[0].epoch
        portion = turns[0].portion
        if portion:
            finished = (*old.portions, *((portion, shard) for shard in shards))
            self._publish(replace(old, portions=finished[-_MAX_REMEMBERED_SHARDS:], now=shards))
        else:
            done_earlier = old.done if old.epoch == epoch else ()
            done = tuple(dict.fromkeys((*done_earlier, *shards)))
            self._publish(replace(old, epoch=epoch, done=done, now=shards))

    def _publish(self, progress: TrainerProgress) -> None:
        self._progress = progress
        with suppress(StateError):  # if the disk is full, a restart repeats some text
            mailbox.write_progress(self._scratch, progress)


def _corpora_of(turns: Sequence[Turn]) -> frozenset[str]:
    """Return the digests of the corpora that these turns read."""
    return frozenset(turn.shard[0] for turn in turns)


def _sequences_to_read(count: int, portion: Portion | None) -> range:
    """Return which of the `count` shuffled sequences of some shards to read: a portion's share, or else all."""
    if not portion:
        return range(count)
    # A portion is given in tokens, as the range from `start` to `stop` out of the shards' `tokens`.
    return range(count * portion.start // portion.tokens, count * portion.stop // portion.tokens)
