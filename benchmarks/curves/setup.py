"""The models, the text sizes and the variants of `tapestry bench curves`.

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
from swarm.charter.manifest import BLOCK_ELEMENTS, RESULT_CODECS, Nesterov, Reduce, Training

CodecName = Literal["float32", "bfloat16", "int8", "int4", "int2"]
CODECS: tuple[CodecName, ...] = get_args(CodecName)

BAR_PERCENT = {"int8": 0.3, "int4": 1.0, "int2": 0.5}
"""How far from float32 the final held-out loss may be, with error feedback."""


Point = tuple[int, float]
"""A round, 0 before the first, and the Shared Base's held-out bits per byte after it."""


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """One small training, the same for every way of sending."""

    languages: tuple[str, ...] = ("de", "fr", "id", "vi")
    """One peer for each language, which trains on no other. The held-out text has all languages."""
    hidden_size: int = 64
    layers: int = 2
    heads: int = 4
    intermediate_size: int = 176
    initializer_range: float = 0.1
    """Standard deviation of the initial weights, about 1 / sqrt(hidden_size). With the library's 0.02, made for wide
    models, training first stays on a plateau, and tiny differences decide for how long. float32 and int8 then end up to
    7 per cent apart, with either ahead.
    """
    inner_steps: int = 4
    batch_size: int = 8
    sequence_length: int = 64
    """Bytes."""
    inner_lr: float = 3e-3
    inner_weight_decay: float = 0.1
    warm_up_share: float = 0.05
    """Share of the rounds over which the inner learning rate rises. It then falls to zero as half a cosine."""
    peers: int = 0
    """Peers, which have the languages in turn; 0: one for each language."""
    outer: Nesterov = Nesterov(lr=1.0, momentum=0.5)
    chunk_elements: int = 4096
    held_out_every_paragraphs: int = 20
    """One paragraph in so many is never trained on."""
    held_out_bytes: int = 16_384
    """Per language; the same bytes at every point of every curve."""
    score_every_rounds: int = 10

    @property
    def size(self) -> Size:
        """A byte-level Llama of the pilot's kind, smaller."""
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
        """With the recipe of the first release: plain AdamW, and no clipping."""
        return Training(
            inner_steps=self.inner_steps,
            batch_size=self.batch_size,
            sequence_length=self.sequence_length,
            inner_lr=self.inner_lr,
            inner_weight_decay=self.inner_weight_decay,
        )

    def scored_rounds(self, rounds: int) -> list[int]:
        """The rounds after which the Shared Base is scored; 0 is before the first."""
        return [*range(0, rounds, self.score_every_rounds), rounds]

    def inner_lr_at(self, round_number: int, rounds: int) -> float:
        """The inner learning rate of a round; rounds count from 1 to `rounds`."""
        rising = max(1, round(rounds * self.warm_up_share))
        if round_number <= rising:
            return self.inner_lr * round_number / rising
        fallen = (round_number - rising) / (rounds - rising + 1)
        return self.inner_lr * (1 + math.cos(math.pi * fallen)) / 2


MILLION = Setup(hidden_size=160, layers=3, intermediate_size=432, initializer_range=0.08, chunk_elements=32_768)
"""A model of a million parameters, on the same text."""

Fault = Literal["", "absent", "loud", "negated", "noise"]
"""The last peer's fault: no update, one a hundred times too large, the opposite, or noise of the same norm."""


class Variant(msgspec.Struct, frozen=True, kw_only=True):
    """One way of sending updates, or a check on the measurement."""

    name: str
    codec: CodecName
    block_elements: int = 1
    """Elements that share one scale; float32 and bfloat16 have none, and ignore it."""
    has_feedback: bool = True
    """Whether the residual is added to the next round's update."""
    is_nudged: bool = False
    """Whether every element of one peer's first update is moved to the next float32. Training amplifies that change.
    Smaller differences between runs mean nothing.
    """
    peers: int = 0
    """Instead of the setup's; 0: the setup's."""
    is_guarded: bool = False
    """Whether owners limit the influence of one peer (`swarm.reduce.guarded_sum`)."""
    missing_share: float = 0.0
    """Share of the peers that miss a round, chosen anew for each round."""
    fault: Fault = ""

    def reduce(self, chunk_elements: int = Reduce().chunk_elements) -> Reduce:
        """The codec of updates, and the one of results that a new run gets with it."""
        return Reduce(
            codec=self.codec,
            block_elements=self.block_elements,
            result_codec=RESULT_CODECS.get(self.codec, ""),
            chunk_elements=chunk_elements,
        )


REFERENCE = "float32"
NUDGED = "float32, one ulp"


def variants(codecs: Iterable[CodecName]) -> tuple[Variant, ...]:
    """float32 and its nudged twin, then the codecs, each coarse one with and without feedback."""
    chosen = [Variant(name=REFERENCE, codec="float32"), Variant(name=NUDGED, codec="float32", is_nudged=True)]
    for codec in dict.fromkeys(codecs):
        if codec == "float32":
            continue
        with_feedback = Variant(name=codec, codec=codec, block_elements=BLOCK_ELEMENTS.get(codec, 1))
        chosen.append(with_feedback)
        if codec in BAR_PERCENT:
            chosen.append(replace(with_feedback, name=f"{codec}, no feedback", has_feedback=False))
    return tuple(chosen)


_WITH = Variant(name="8 peers", codec="int8", block_elements=128, peers=8, is_guarded=True)
FAULTS = (
    replace(_WITH, name="8 peers without the last", fault="absent"),
    _WITH,
    replace(_WITH, name="8, one a hundred times too loud", fault="loud"),
    replace(_WITH, name="8, one negated", fault="negated"),
    replace(_WITH, name="8, one noise", fault="noise"),
    replace(_WITH, name="8, a third missing", missing_share=1 / 3),
)
"""Broken and missing peers. The others are compared with the first one."""
MILLION_VARIANTS = (
    Variant(name="1 M parameters, int8", codec="int8", block_elements=128),
    Variant(name="1 M parameters, int2 with guards", codec="int2", block_elements=128, is_guarded=True),
)


class Pacing(msgspec.Struct, frozen=True, kw_only=True):
    """One way to time rounds beside inner steps. Updates travel as float32, so that only the timing differs.

    Where trainers do not wait, a result comes after two thirds of the steps until the next update. That is how long a
    round takes with a billion parameters at 100 Mbit/s, beside 200 s of inner steps.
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
