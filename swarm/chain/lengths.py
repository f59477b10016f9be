"""Computes the limits on the length of each chunk's mean, from the last record and a roster.

A *length* is a root mean square. Every record summarises the recent length of each chunk, so all peers, including
newcomers, derive the same limits. They are relative to the *reach*, which is how far inner steps can move a weight:

    reach   = inner_lr x the inner steps that the roster's tokens imply       one step moves a weight by about its rate
    ratio   = a chunk's recent length / (reach x share of the warm-up)        idle chunks take the ratio of busy ones
    limit   = 8 x ratio x reach x share of the warm-up x sqrt(recent peers / peers in the mean)

A chunk is *idle* if training hardly moves it, like the embedding of an unused language, and *busy* otherwise. The share
of the warm-up is the fraction of `inner_lr` that the learning rate has reached so far.

With the built-in trainer, no limit exceeds 4 x reach, whatever the history. An honest owner scales a longer mean down
(`swarm.reduce.inspector`), so a wrong limit only shortens one outer step, and never costs a round or blames an owner.

The limits use only +, x, / and square roots, which give the same bits on every CPU.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import cached_property
from statistics import median_low
from typing import NamedTuple

import msgspec

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import WARM_UP_SHARE
from swarm.compat.charters import max_inner_lr

MAX_TIMES_RECENT = 8.0
"""A mean may be this many times as long as its chunk's recent means (`make lab NAME=lengths`)."""
MAX_REACHES = 4.0
"""No mean may be longer than this many times the reach."""
ZERO_RMS = 1e-15
"""Shorter means count as zero, because their squares are near the limit of float32."""
_MAX_CARRIED_REACHES = 0.25
"""The largest error from quantising a mean, in reaches."""
_AMENDMENT_FACTOR = 128.0
"""Widens the limits after an amendment, which may undo a decay of the learning rate to a hundredth."""
_MAX_CLAIMS = 64
"""A claim of tokens widens the limits by at most as much as this many median claims."""
_MAX_TOKENS = 2**62
_BUSY_QUANTILE = 0.9
"""The ratio of busy chunks is this quantile of all ratios."""
_IDLE_SHARE = 1 / 8
"""A chunk is idle if its ratio is at most this share of that of busy chunks."""
_QUARTER_OCTAVES = (1.0, 1.189207115, 1.414213562, 1.681792831)
_RATIOS = (0.0, *(math.ldexp(_QUARTER_OCTAVES[code % 4], code // 4 - 36) for code in range(1, 256)))
"""The ratio that each byte in `Lengths.ratios` stands for: 0 for code 0, and otherwise 2 ** (code / 4 - 36)."""


class Lengths(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A record's summary of the lengths of all results so far."""

    ratios: bytes = b""
    """One code for each chunk of the model, or 0 if it has had only zeros. A shorter result lowers it by at most 1."""
    reach: float = 0.0
    peers: float = 0.0
    """The largest recent reach and number of peers in a mean. Both roughly halve in one pass over the fragments."""
    tokens: int = 0
    """The tokens of all rounds, which show how far the warm-up has got."""
    epoch: int = 0
    """The amendment that was in force for the last results."""
    loose_until: int = 0
    """The last round whose updates may contain steps from before that amendment."""


class _Effort(NamedTuple):
    """How much training has gone into a mean."""

    reach: float
    peers: float
    """The number of equally weighted peers that the mean is worth."""


class MeanLimits:
    """The limits on the means of one roster. In all methods, `bitmap` names the contributors to a mean."""

    def __init__(self, run: Run, roster: Roster, before: Lengths) -> None:
        """`run` has the round's rules and fragment, and `before` is the summary in the last record."""
        self._run = run
        self._roster = roster
        self._before = before
        fragments = run.fragments
        self._model_chunks = fragments.chunks(fragments.of_round(roster.round))
        """The position in the whole model of each chunk of this round."""
        self._codes = before.ratios.ljust(fragments.whole.chunks, b"\0")
        self._has_few_layers = fragments.sweep_rounds > 1
        """Whether a fragment holds only some of the layers, instead of a sample of chunks from all of them."""
        self._retention = 1 - 0.5 / fragments.count
        """The share of the recent reach and number of peers that lasts into the next round."""
        is_newly_amended = before.epoch != run.rules.epoch
        self._loose_until = roster.round + fragments.count if is_newly_amended else before.loose_until
        self._efforts: dict[bytes, _Effort] = {}

    def max_rms(self, chunk: int, bitmap: bytes) -> float:
        """Return the length of the longest mean that an honest owner produces."""
        reach, peers = self._effort(bitmap)
        ceiling_rms = min(self._ceiling(reach), self._run.charter.reduce.max_rms)
        if self._busy_ratio:
            ratio = max(self._ratio(chunk), self._busy_ratio)
            ratio *= math.sqrt(max(1.0, self._before.peers / peers))  # a mean of fewer peers has more noise
            if self._roster.round <= self._loose_until:
                ratio *= _AMENDMENT_FACTOR
        elif math.isfinite(self._max_lr):
            ratio = 1.0  # there is no history yet, but the learning rate is known
        else:
            return ceiling_rms
        return min(ceiling_rms, MAX_TIMES_RECENT * ratio * reach * self._warm_up_share)

    def min_rms(self, chunk: int, bitmap: bytes) -> float:
        """Return the length of the shortest mean that an honest owner produces.

        Only zeros in a busy chunk are too short, because an honest owner would name no contributors for them.
        """
        if chunk == 0 and self._has_few_layers:
            return 0.0  # all of these layers may have come to rest, and a round needs one chunk with contributors
        if self._ratio(chunk) <= _IDLE_SHARE * self._busy_ratio:
            return 0.0
        has_tokens = any(self._roster.participants[index].tokens for index in self._roster.contributors(bitmap))
        return ZERO_RMS if has_tokens else 0.0

    def max_update_rms(self, index: int) -> float:
        """Return the greatest length that a participant's inner steps can give its update.

        It is infinite if the trainer is unknown. An owner's update also carries the error from quantising a whole mean,
        multiplied by the total weight over its own (`swarm.reduce.delivery`).
        """
        usual_reach = self._effort(self._roster.update_bitmap).reach
        own_reach = self._reach(self._roster.participants[index].tokens)
        carried_reach = usual_reach * self._total_weight / max(1, self._roster.weights[index])
        return 2 * self._ceiling(max(usual_reach, own_reach)) + _MAX_CARRIED_REACHES * carried_reach

    def after(self, contributors: Sequence[bytes], lengths_rms: Sequence[float]) -> Lengths:
        """Return the summary for this round's record, given the contributors and the length of each result."""
        codes = bytearray(self._codes)
        for model_chunk, bitmap, rms in zip(self._model_chunks, contributors, lengths_rms, strict=True):
            if not any(bitmap):
                continue
            scale = self._effort(bitmap).reach * self._warm_up_share
            code = bisect_left(_RATIOS, rms / scale) if scale and rms >= ZERO_RMS else 0
            # A code rises at once but falls slowly, so that one short result does not tighten the limit much.
            codes[model_chunk] = min(max(code, codes[model_chunk] - 1), len(_RATIOS) - 1)

        reach, peers = self._effort(self._roster.update_bitmap)
        peers = max(peers, self._before.peers * self._retention)
        return Lengths(bytes(codes), reach, peers, self._total_tokens, self._run.rules.epoch, self._loose_until)

    def _ratio(self, chunk: int) -> float:
        """Return the recorded ratio of one of this round's chunks."""
        return _RATIOS[self._codes[self._model_chunks[chunk]]]

    def _effort(self, bitmap: bytes) -> _Effort:
        if bitmap not in self._efforts:
            indices = self._roster.contributors(bitmap)
            weights = [self._roster.weights[index] for index in indices]
            claims = [min(self._roster.participants[index].tokens, self._max_claim) for index in indices]
            total_weight = max(1, sum(weights))
            mean_tokens = sum(weight * claim for weight, claim in zip(weights, claims, strict=True)) / total_weight
            peers = total_weight * total_weight / max(1, sum(weight * weight for weight in weights))  # Kish's formula

            # The steps of earlier rounds are still in the residuals, and in the other fragments.
            reach = max(self._reach(mean_tokens), self._before.reach * self._retention)
            self._efforts[bitmap] = _Effort(reach, peers)
        return self._efforts[bitmap]

    def _reach(self, tokens: float) -> float:
        """Return the reach of a peer that makes this many tokens per round, between two updates of a fragment."""
        training = self._run.charter.training
        steps = max(1.0, tokens / (training.batch_size * training.sequence_length))
        return training.inner_lr * steps * training.fragments

    def _ceiling(self, reach: float) -> float:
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
        """The ratio of this fragment's busy chunks, or 0 before its first results.

        A fragment of only a few layers may have no busy chunk, so it takes the whole model's ratio if that is higher.
        """
        ratio = _find_busy_ratio(self._codes[model_chunk] for model_chunk in self._model_chunks)
        if ratio and self._has_few_layers:
            return max(ratio, _find_busy_ratio(self._codes))
        return ratio

    @cached_property
    def _warm_up_share(self) -> float:
        """The share of `inner_lr` that the warm-up has reached by the end of this round."""
        training = self._run.charter.training
        planned_tokens = self._run.charter.lr_decay.tokens
        step_tokens = training.batch_size * training.sequence_length
        warm_up_tokens = training.recipe.warmup_steps * step_tokens
        if planned_tokens:
            warm_up_tokens = min(warm_up_tokens, WARM_UP_SHARE * planned_tokens)
        return min(1.0, (self._total_tokens + step_tokens) / max(1, warm_up_tokens))

    @cached_property
    def _max_claim(self) -> int:
        claims = self._roster.claimed_tokens()
        return _MAX_CLAIMS * median_low(claims) if claims else 0

    @cached_property
    def _total_tokens(self) -> int:
        """The tokens of all rounds, including this one."""
        round_tokens = sum(min(claim, self._max_claim) for claim in self._roster.claimed_tokens())
        return min(self._before.tokens + round_tokens, _MAX_TOKENS)

    @cached_property
    def _total_weight(self) -> int:
        return sum(self._roster.weights)


def _find_busy_ratio(codes: Iterable[int]) -> float:
    nonzero_codes = sorted(code for code in codes if code)
    if not nonzero_codes:
        return 0.0
    return _RATIOS[nonzero_codes[int(_BUSY_QUANTILE * len(nonzero_codes))]]


def lengths_agree(stated: Lengths, own: Lengths) -> bool:
    """Return whether a leader's summary matches this peer's. Two CPUs may round one length to neighbouring codes."""
    if len(stated.ratios) != len(own.ratios) or msgspec.structs.replace(stated, ratios=own.ratios) != own:
        return False
    return all(abs(theirs - ours) <= 1 for theirs, ours in zip(stated.ratios, own.ratios, strict=True))
