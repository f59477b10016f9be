"""Computes how long each chunk's mean may be, so that a faulty owner cannot wreck the Shared Base with a huge one.

A mean's *length* is its root mean square (rms). It may be 8 times that of the same chunk's recent means. Every record
summarises those in its `Lengths`, so all peers, including newcomers, derive the same limits.

Rounds differ in how much training they hold, so lengths are remembered relative to the *reach*, which is how far a
round's inner steps can move a weight (`effort.py`). With the share of the learning rate that the warm-up has reached:

    ratio = a chunk's recent length / (reach x warm-up share)
    limit = 8 x ratio x reach x warm-up share x sqrt(recent peers / peers in the mean)

A chunk is *idle* if training hardly moves it, like the embedding of an unused language, and *busy* otherwise. An idle
chunk may become busy at any time, so it gets the ratio of the busy ones.

With the built-in trainer, no limit exceeds 4 x reach, whatever the history. An honest owner scales a longer mean down,
so a wrong limit only shortens one outer step, and never costs a round or blames an owner. The limits use only +, x, /
and square roots, which give the same bits on every CPU.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import cached_property

import msgspec

from swarm.chain.effort import RoundEffort
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.compat.charters import max_inner_lr

MAX_TIMES_RECENT = 8.0
"""A mean may be this many times as long as its chunk's recent means (`make lab NAME=lengths`)."""
MAX_REACHES = 4.0
"""No mean may be longer than this many times the reach."""
ZERO_RMS = 1e-15
"""Shorter means count as zero, because their squares are near the limit of float32."""
_MAX_QUANTISATION_ERROR_REACHES = 0.25
"""The largest error from quantising a mean, in reaches."""
_AMENDMENT_FACTOR = 128.0
"""Widens the limits after an amendment, which may undo a decay of the learning rate to a hundredth."""
_BUSY_QUANTILE = 0.9
"""The ratio of busy chunks is this quantile of all ratios."""
_IDLE_SHARE = 1 / 8
"""A chunk is idle if its ratio is at most this share of that of busy chunks."""

# A record stores each ratio in one byte, its *code*. Code 0 stands for 0, and any other for 2 ** (code / 4 - 36). The
# fourth roots of 2 are written out, so that the table is the same on every machine.
_FOURTH_ROOTS = (1.0, 1.189207115, 1.414213562, 1.681792831)
_RATIO_OF_CODE = (0.0, *(math.ldexp(_FOURTH_ROOTS[code % 4], code // 4 - 36) for code in range(1, 256)))
_MAX_CODE = len(_RATIO_OF_CODE) - 1


class Lengths(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A record's summary of the lengths of all means so far."""

    ratios: bytes = b""
    """The code of each chunk's ratio, for the whole model. It is 0 for a chunk that has had only zeros."""
    reach: float = 0.0
    """The largest recent reach. It roughly halves in one pass over the fragments, unless a round renews it."""
    peers: float = 0.0
    """The largest recent number of peers in a mean, which fades in the same way."""
    tokens: int = 0
    """The tokens of all rounds, which show how far the warm-up has got."""
    epoch: int = 0
    """The number of the amendment that was in force for the last means."""
    loose_until: int = 0
    """The last round whose updates may contain steps from before that amendment, and whose limits are widened."""


class MeanLimits:
    """The limits on the means of one roster. In all methods, `bitmap` names the contributors to a mean."""

    def __init__(self, run: Run, roster: Roster, before: Lengths) -> None:
        """`run` has the round's rules and fragment, and `before` is the summary in the last record."""
        self._run = run
        self._roster = roster
        fragments = run.fragments
        self._model_chunks = fragments.chunks(fragments.of_round(roster.round))
        """The position in the whole model of each chunk of this round."""
        self._codes = before.ratios.ljust(fragments.whole.chunks, b"\0")
        self._has_few_layers = fragments.sweep_rounds > 1
        """Whether a fragment holds only some of the layers, instead of a sample of chunks from all of them."""

        self._recent_peers = before.peers
        self._retention = 1 - 0.5 / fragments.count
        """The share of the recent reach and number of peers that lasts into the next round."""
        self._effort = RoundEffort(run, roster, min_reach=before.reach * self._retention, earlier_tokens=before.tokens)

        is_newly_amended = before.epoch != run.rules.epoch
        self._loose_until = roster.round + fragments.count if is_newly_amended else before.loose_until

    def max_rms(self, chunk: int, bitmap: bytes) -> float:
        """Return the length of the longest mean that an honest owner produces."""
        reach, peers = self._effort.of_mean(bitmap)
        ceiling_rms = min(self._ceiling_rms(reach), self._run.charter.reduce.max_rms)
        if self._busy_ratio > 0:
            ratio = self._expected_ratio(chunk, peers)
        elif math.isfinite(self._max_lr):
            ratio = 1.0  # there is no history yet, but the learning rate is known
        else:
            return ceiling_rms
        return min(ceiling_rms, MAX_TIMES_RECENT * ratio * reach * self._effort.warm_up_share)

    def min_rms(self, chunk: int, bitmap: bytes) -> float:
        """Return the length of the shortest mean that an honest owner produces.

        Only zeros in a busy chunk are too short, because an honest owner would name no contributors for them.
        """
        if chunk == 0 and self._has_few_layers:
            return 0.0  # all of these layers may have come to rest, and a round needs one chunk with contributors
        is_idle = self._recorded_ratio(chunk) <= _IDLE_SHARE * self._busy_ratio
        if is_idle:
            return 0.0
        has_tokens = any(self._roster.participants[index].tokens for index in self._roster.contributors(bitmap))
        return ZERO_RMS if has_tokens else 0.0

    def max_update_rms(self, index: int) -> float:
        """Return the greatest length of one participant's honest update. It is infinite if the trainer is unknown."""
        round_reach = self._effort.of_mean(self._roster.update_bitmap).reach
        own_reach = self._effort.reach_of_update(index)
        trained_rms = 2 * self._ceiling_rms(max(round_reach, own_reach))

        # An owner's update also carries the error from quantising a whole mean, multiplied by the total weight over its
        # own (`swarm.reduce.delivery`).
        amplified_reach = round_reach * self._total_weight / max(1, self._roster.weights[index])
        return trained_rms + _MAX_QUANTISATION_ERROR_REACHES * amplified_reach

    def after(self, contributors: Sequence[bytes], lengths_rms: Sequence[float]) -> Lengths:
        """Return the summary for this round's record, given the contributors and the length of each chunk's mean."""
        codes = bytearray(self._codes)
        for model_chunk, bitmap, rms in zip(self._model_chunks, contributors, lengths_rms, strict=True):
            if any(bitmap):
                # A code rises at once but falls slowly, so that one short mean does not tighten the limit much.
                code = max(self._code_of(rms, bitmap), codes[model_chunk] - 1)
                codes[model_chunk] = min(code, _MAX_CODE)

        effort = self._effort.of_mean(self._roster.update_bitmap)
        return Lengths(
            ratios=bytes(codes),
            reach=effort.reach,
            peers=max(effort.peers, self._recent_peers * self._retention),
            tokens=self._effort.total_tokens,
            epoch=self._run.rules.epoch,
            loose_until=self._loose_until,
        )

    def _code_of(self, rms: float, bitmap: bytes) -> int:
        """Return the code for the ratio of a mean with this length, rounding up."""
        scale = self._effort.of_mean(bitmap).reach * self._effort.warm_up_share
        return bisect_left(_RATIO_OF_CODE, rms / scale) if scale and rms >= ZERO_RMS else 0

    def _recorded_ratio(self, chunk: int) -> float:
        return _RATIO_OF_CODE[self._codes[self._model_chunks[chunk]]]

    def _expected_ratio(self, chunk: int, peers: float) -> float:
        """Return the ratio that the history suggests for a chunk's mean of this many peers."""
        ratio = max(self._recorded_ratio(chunk), self._busy_ratio)
        ratio *= math.sqrt(max(1.0, self._recent_peers / peers))  # a mean of fewer peers has more noise
        if self._roster.round <= self._loose_until:
            ratio *= _AMENDMENT_FACTOR
        return ratio

    def _ceiling_rms(self, reach: float) -> float:
        """Return the limit regardless of history. It assumes the charter's steps, as a script may report none."""
        return MAX_REACHES * max(reach, self._max_lr * self._run.charter.training.inner_steps)

    @cached_property
    def _max_lr(self) -> float:
        """The highest honest learning rate, or infinity if updates are gradients or come from members' own models."""
        training = self._run.charter.training
        if self._run.charter.model.config_json and training.mode == "diloco":
            return max_inner_lr(training)
        return math.inf

    @cached_property
    def _busy_ratio(self) -> float:
        """The ratio of this fragment's busy chunks, or 0 before its first means.

        A fragment of only a few layers may have no busy chunk, so it takes the whole model's ratio if that is higher.
        """
        ratio = _find_busy_ratio(self._codes[model_chunk] for model_chunk in self._model_chunks)
        if ratio and self._has_few_layers:
            return max(ratio, _find_busy_ratio(self._codes))
        return ratio

    @cached_property
    def _total_weight(self) -> int:
        return sum(self._roster.weights)


def _find_busy_ratio(codes: Iterable[int]) -> float:
    nonzero_codes = sorted(code for code in codes if code)
    if not nonzero_codes:
        return 0.0
    return _RATIO_OF_CODE[nonzero_codes[int(_BUSY_QUANTILE * len(nonzero_codes))]]


def lengths_agree(stated: Lengths, own: Lengths) -> bool:
    """Return whether a leader's summary matches this peer's. Two CPUs may round one length to neighbouring codes."""
    other_fields_match = msgspec.structs.replace(stated, ratios=own.ratios) == own
    if len(stated.ratios) != len(own.ratios) or not other_fields_match:
        return False
    return all(abs(theirs - ours) <= 1 for theirs, ours in zip(stated.ratios, own.ratios, strict=True))
