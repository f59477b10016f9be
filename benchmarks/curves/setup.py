"""Defines what `tapestry bench curves` trains: the models, the sizes of the texts, and the cases that it compares.

Sizes are chosen so that 200 rounds take about a minute on one core. The learning rate ends near zero, so that the last
point of a curve does not depend on the last batches.
"""

import math
from collections.abc import Iterable
from typing import Literal, get_args

import msgspec
from msgspec.structs import replace

from benchmarks.scaling.jobs import Size
from peers.founding.pacing import OVERLAPPED_OUTER, SHORT_RUN_OUTER
from swarm.charter.manifest import Nesterov, Reduce, Training
from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS

CodecName = Literal["float32", "bfloat16", "int8", "int4", "int2"]
CODECS: tuple[CodecName, ...] = get_args(CodecName)

BAR_PERCENT = {"int8": 0.3, "int4": 1.0, "int2": 0.5}
"""How far a codec's final held-out loss may be from float32's, when it uses error feedback."""


Point = tuple[int, float]
"""A round and the Shared Base's held-out bits per byte after it. Round 0 stands for the initial weights."""


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The model, text and hyperparameters that all compared trainings have in common."""

    languages: tuple[str, ...] = ("de", "fr", "id", "vi")
    """Each peer trains on only one of these languages. The held-out text contains all of them."""
    hidden_size: int = 64
    layers: int = 2
    heads: int = 4
    intermediate_size: int = 176
    initializer_range: float = 0.1
    """The standard deviation of the initial weights, about 1 / sqrt(hidden_size).

    The library's default of 0.02 is meant for wide models. With it, training starts on a plateau, and tiny differences
    decide how long it stays there. float32 and int8 then end up to 7 per cent apart, with either one ahead.
    """
    inner_steps: int = 4
    batch_size: int = 8
    sequence_length: int = 64
    """The length of a sequence in bytes."""
    inner_lr: float = 3e-3
    inner_weight_decay: float = 0.1
    warm_up_share: float = 0.05
    """The share of the rounds during which the inner learning rate rises. It then falls to zero along a cosine."""
    peers: int = 0
    """The number of peers, which are assigned the languages in turn. 0 means one peer for each language."""
    outer: Nesterov = Nesterov(lr=1.0, momentum=0.5)
    chunk_elements: int = 4096
    held_out_every_paragraphs: int = 20
    """One paragraph in this many is held out and never trained on."""
    held_out_bytes: int = 16_384
    """The size of each language's held-out text. Every point of every curve is scored on the same bytes."""
    score_every_rounds: int = 10

    @property
    def size(self) -> Size:
        """The model's size: a byte-level Llama like the demo's, but smaller."""
        return Size(
            hidden_size=self.hidden_size,
            intermediate_size=self.intermediate_size,
            layers=self.layers,
            heads=self.heads,
            initializer_range=self.initializer_range,
            sequence_length=self.sequence_length,
        )

    @property
    def training(self) -> Training:
        """The charter's training table, with the first release's optimizer settings: plain AdamW without clipping."""
        return Training(
            inner_steps=self.inner_steps,
            batch_size=self.batch_size,
            sequence_length=self.sequence_length,
            inner_lr=self.inner_lr,
            inner_weight_decay=self.inner_weight_decay,
        )

    def scored_rounds(self, rounds: int) -> list[int]:
        """Return the rounds after which the Shared Base is scored. Round 0 stands for the initial weights."""
        return [*range(0, rounds, self.score_every_rounds), rounds]

    def inner_lr_at(self, round_number: int, rounds: int) -> float:
        """Return the inner learning rate of a round. Rounds count from 1 to `rounds`."""
        warm_up_rounds = max(1, round(rounds * self.warm_up_share))
        if round_number <= warm_up_rounds:
            return self.inner_lr * round_number / warm_up_rounds
        decay_progress = (round_number - warm_up_rounds) / (rounds - warm_up_rounds + 1)
        return self.inner_lr * (1 + math.cos(math.pi * decay_progress)) / 2


MILLION = Setup(hidden_size=160, layers=3, intermediate_size=432, initializer_range=0.08, chunk_elements=32_768)
"""A model of a million parameters, on the same text."""

Fault = Literal["", "absent", "loud", "negated", "noise"]
"""What the last peer sends instead of its update: nothing, 100 times the update, its negation, or noise of its norm."""


class Variant(msgspec.Struct, frozen=True, kw_only=True):
    """One case to train: how updates are encoded and aggregated, and which faults occur."""

    name: str
    codec: CodecName
    block_elements: int = 1
    """The number of elements that share one scale. float32 and bfloat16 have no scales, and ignore it."""
    has_feedback: bool = True
    """Whether the quantisation error is added to the next round's update (error feedback)."""
    is_nudged: bool = False
    """Whether every element of one peer's first update is moved to the next float32 value.

    Training amplifies that tiny change, so the result shows how large a difference must be to mean anything.
    """
    peers: int = 0
    """The number of peers. 0 means the setup's."""
    is_guarded: bool = False
    """Whether owners limit the influence of one peer (`swarm.reduce.guarded_sum`)."""
    missing_share: float = 0.0
    """The share of the peers that miss a round. They are chosen anew for each round."""
    fault: Fault = ""

    def reduce(self, chunk_elements: int = Reduce().chunk_elements) -> Reduce:
        """Return the charter's reduce table, with the result codec that a new run would pair with this codec."""
        return Reduce(
            codec=self.codec,
            block_elements=self.block_elements,
            result_codec=BUILT_IN_CODECS[self.codec].result_codec,
            chunk_elements=chunk_elements,
        )


REFERENCE = "float32"
NUDGED = "float32, one ulp"


def variants(codecs: Iterable[CodecName]) -> tuple[Variant, ...]:
    """Return the variants that compare these codecs with float32.

    float32 and its nudged copy come first. A codec with a target in `BAR_PERCENT` also appears without error feedback.
    """
    selected = [Variant(name=REFERENCE, codec="float32"), Variant(name=NUDGED, codec="float32", is_nudged=True)]
    for codec in dict.fromkeys(codecs):
        if codec == "float32":
            continue
        with_feedback = Variant(name=codec, codec=codec, block_elements=BLOCK_ELEMENTS.get(codec, 1))
        selected.append(with_feedback)
        if codec in BAR_PERCENT:
            selected.append(replace(with_feedback, name=f"{codec}, no feedback", has_feedback=False))
    return tuple(selected)


_EIGHT_PEERS = Variant(name="8 peers", codec="int8", block_elements=128, peers=8, is_guarded=True)
FAULTS = (
    replace(_EIGHT_PEERS, name="8 peers without the last", fault="absent"),
    _EIGHT_PEERS,
    replace(_EIGHT_PEERS, name="8, one a hundred times too loud", fault="loud"),
    replace(_EIGHT_PEERS, name="8, one negated", fault="negated"),
    replace(_EIGHT_PEERS, name="8, one noise", fault="noise"),
    replace(_EIGHT_PEERS, name="8, a third missing", missing_share=1 / 3),
)
"""The variants with broken or missing peers. The first one is the baseline of the others."""
MILLION_VARIANTS = (
    Variant(name="1 M parameters, int8", codec="int8", block_elements=128),
    Variant(name="1 M parameters, int2 with guards", codec="int2", block_elements=128, is_guarded=True),
)


class Pacing(msgspec.Struct, frozen=True, kw_only=True):
    """How rounds are timed relative to inner steps. Updates are sent as float32, so that only the timing differs.

    If trainers do not wait for a round, its result arrives two thirds of the way to the next update. That matches a
    model of a billion parameters at 100 Mbit/s, with 200 s of inner steps between updates.
    """

    name: str
    waits: bool
    fragments: int
    outer: Nesterov


PACINGS = (
    Pacing(name="waiting", waits=True, fragments=1, outer=SHORT_RUN_OUTER),
    Pacing(name="waiting, lr 1.4 alone", waits=True, fragments=1, outer=OVERLAPPED_OUTER),
    Pacing(name="beside, whole model", waits=False, fragments=1, outer=OVERLAPPED_OUTER),
    Pacing(name="beside, 4 parts", waits=False, fragments=4, outer=OVERLAPPED_OUTER),
)
"""`charter new` writes the first for small models and the last for large ones."""
