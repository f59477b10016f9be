"""Limits on the length of a chunk's mean, from the last record and a roster. Pure.

A length is a root mean square. Every record carries the recent length of each chunk, so all peers have the same limits,
newcomers too.

    reach   = inner_lr x inner steps, as the roster's tokens claim them      a step moves a weight by about its rate
    ratio   = a chunk's recent length / (reach x share of the warm-up)       idle chunks take the ratio of busy ones
    limit   = 8 x ratio x reach x share of the warm-up x sqrt(recent peers / peers in the mean)

With the built-in trainer no limit is above 4 x reach, whatever the history. An honest owner scales a longer mean down
(`swarm.reduce.inspector`). So a wrong limit shortens one outer step, and never costs a round or blames an owner.

Limits take only +, x, / and square roots, which give the same bits on every CPU.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import cached_property
from statistics import median_low

import msgspec

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import WARM_UP_SHARE
from swarm.compat.charters import max_inner_lr

MAX_RECENT = 8.0
"""A mean may be this many times as long as its chunk's recent ones (`make lab NAME=lengths`)."""
MAX_REACHES = 4.0
ZERO_RMS = 1e-15
"""Shorter means count as zeros. Their squares are near the end of float32."""
_CARRIED = 0.25
"""The most that quantising a mean loses, in reaches."""
_AMENDED = 128.0
"""Widens the limits after an amendment, which may end a decay to a hundredth of the rate."""
_MAX_CLAIMS = 64
"""A claim of tokens widens the limits like this many median claims at most."""
_BUSY_RANK, _IDLE = 0.9, 1 / 8
"""The ratio of busy chunks is this quantile of all ratios. Chunks below that share of it are idle."""
_QUARTERS = (1.0, 1.189207115, 1.414213562, 1.681792831)
_RATIOS = (0.0, *(math.ldexp(_QUARTERS[code % 4], code // 4 - 36) for code in range(1, 256)))
"""The ratio of each byte in `Lengths.ratios`: four to an octave."""


class Lengths(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A record's summary of the results so far."""

    ratios: bytes = b""
    """One byte for each chunk of the model; 0: only zeros so far. It falls by one with each shorter result."""
    reach: float = 0.0
    peers: float = 0.0
    """The largest recent reach, and number of peers in a mean. Both halve in a pass over the model."""
    tokens: int = 0
    """Of all rounds, for the warm-up."""
    epoch: int = 0
    """The amendment in force at the last results."""
    loose_until: int = 0
    """The last round whose updates may have steps from before that amendment."""


class MeanLimits:
    """The limits of one roster's means. `bitmap` names the contributors of a mean."""

    def __init__(self, run: Run, roster: Roster, before: Lengths) -> None:
        """`run` has the round's rules and fragment. `before` is from the last record."""
        self._run, self._roster, self._before = run, roster, before
        fragments = run.fragments
        self._chunks = fragments.chunks(fragments.of_round(roster.round))
        self._ratios = before.ratios.ljust(fragments.whole.chunks, b"\0")
        self._is_lopsided = fragments.sweep_rounds > 1
        self._kept = 1 - 0.5 / fragments.count
        self._loose_until = before.loose_until if before.epoch == run.rules.epoch else roster.round + fragments.count
        self._efforts: dict[bytes, tuple[float, float]] = {}

    def most_rms(self, chunk: int, bitmap: bytes) -> float:
        """The longest mean that an honest owner makes."""
        reach, peers = self._effort(bitmap)
        most = min(self._ceiling(reach), self._run.charter.reduce.max_rms)
        if self._busy:
            ratio = max(_RATIOS[self._ratios[self._chunks[chunk]]], self._busy)
            ratio *= math.sqrt(max(1.0, self._before.peers / peers))
            ratio *= _AMENDED if self._roster.round <= self._loose_until else 1.0
        elif math.isfinite(self._max_lr):
            ratio = 1.0
        else:
            return most
        return min(most, MAX_RECENT * ratio * reach * self._risen)

    def least_rms(self, chunk: int, bitmap: bytes) -> float:
        """The shortest one. Only zeros in a busy chunk are too short: an honest owner names no contributors then."""
        if chunk == 0 and self._is_lopsided:
            return 0.0  # all of these layers may have come to rest, and a round needs a chunk with contributors
        is_busy = _RATIOS[self._ratios[self._chunks[chunk]]] > _IDLE * self._busy
        participants = self._roster.participants
        return (
            ZERO_RMS
            if is_busy and any(participants[participant].tokens for participant in self._roster.contributors(bitmap))
            else 0.0
        )

    def max_update_rms(self, participant: int) -> float:
        """The length above which no inner steps can have made a seat's update; infinite if the trainer is not known.

        An owner's update also carries the loss from quantising a whole mean, times W / w (`swarm.reduce.delivery`).
        """
        usual, _ = self._effort(self._roster.update_bitmap)
        carried = usual * self._weight / max(1, self._roster.weights[participant])
        return (
            2 * self._ceiling(max(usual, self._reach(self._roster.participants[participant].tokens)))
            + _CARRIED * carried
        )

    def after(self, contributors: Sequence[bytes], lengths_rms: Sequence[float]) -> Lengths:
        """The summary for this round's record, from the bitmap and the length of each result."""
        ratios = bytearray(self._ratios)
        for there, bitmap, rms in zip(self._chunks, contributors, lengths_rms, strict=True):
            if any(bitmap):
                scale = self._effort(bitmap)[0] * self._risen
                code = bisect_left(_RATIOS, rms / scale) if scale and rms >= ZERO_RMS else 0
                ratios[there] = min(max(code, ratios[there] - 1), len(_RATIOS) - 1)
        reach, peers = self._effort(self._roster.update_bitmap)
        peers = max(peers, self._before.peers * self._kept)
        return Lengths(bytes(ratios), reach, peers, self._tokens, self._run.rules.epoch, self._loose_until)

    def _effort(self, bitmap: bytes) -> tuple[float, float]:
        """The reach of a mean, and the number of equal peers that it is worth."""
        if bitmap not in self._efforts:
            roster = self._roster
            given = [
                (roster.weights[participant], roster.participants[participant].tokens)
                for participant in roster.contributors(bitmap)
            ]
            weight = max(1, sum(each for each, _ in given))
            tokens = sum(each * min(claim, self._most_tokens) for each, claim in given) / weight
            peers = weight * weight / max(1, sum(each * each for each, _ in given))
            # Steps of earlier rounds are still in residuals, and in the other fragments.
            self._efforts[bitmap] = max(self._reach(tokens), self._before.reach * self._kept), peers
        return self._efforts[bitmap]

    def _reach(self, tokens: float) -> float:
        training = self._run.charter.training
        steps = max(1.0, tokens / (training.batch_size * training.sequence_length))
        return training.inner_lr * steps * training.fragments

    def _ceiling(self, reach: float) -> float:
        """Allows for the charter's steps at least: a script of one's own may report no tokens."""
        return MAX_REACHES * max(reach, self._max_lr * self._run.charter.training.inner_steps)

    @cached_property
    def _max_lr(self) -> float:
        """Infinite if updates are gradients or come from members' own models: the charter's rate says nothing then."""
        training, model = self._run.charter.training, self._run.charter.model
        return max_inner_lr(training) if model.config_json and training.mode == "diloco" else math.inf

    @cached_property
    def _busy(self) -> float:
        """The ratio of this fragment's busy chunks; 0 before its first results.

        A fragment of a few layers may have no busy chunk, so it takes the whole model's ratio if that is higher.
        """
        own = _busy_ratio(self._ratios[there] for there in self._chunks)
        return max(own, _busy_ratio(self._ratios)) if own and self._is_lopsided else own

    @cached_property
    def _risen(self) -> float:
        """The share of `inner_lr` that the warm-up has reached at the end of this round."""
        training, planned = self._run.charter.training, self._run.charter.lr_decay.tokens
        step_tokens = training.batch_size * training.sequence_length
        rising = min(training.recipe.warmup_steps * step_tokens, WARM_UP_SHARE * planned if planned else math.inf)
        return min(1.0, (self._tokens + step_tokens) / max(1, rising))

    @cached_property
    def _claims(self) -> list[int]:
        return [
            participant.tokens
            for participant in self._roster.participants
            if participant.contributes and participant.tokens
        ]

    @cached_property
    def _most_tokens(self) -> int:
        return _MAX_CLAIMS * median_low(self._claims or [0])

    @cached_property
    def _tokens(self) -> int:
        return min(self._before.tokens + sum(min(claim, self._most_tokens) for claim in self._claims), 2**62)

    @cached_property
    def _weight(self) -> int:
        return sum(self._roster.weights)


def _busy_ratio(codes: Iterable[int]) -> float:
    known = sorted(filter(None, codes))
    return _RATIOS[known[int(_BUSY_RANK * len(known))]] if known else 0.0


def lengths_agree(stated: Lengths, own: Lengths) -> bool:
    """Whether a leader's summary is this peer's. Two CPUs may round a measured length to neighbouring bytes."""
    if len(stated.ratios) != len(own.ratios) or msgspec.structs.replace(stated, ratios=own.ratios) != own:
        return False
    return all(abs(theirs - mine) <= 1 for theirs, mine in zip(stated.ratios, own.ratios, strict=True))
