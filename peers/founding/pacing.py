"""Chooses how the rounds of a new run go: the codec, whether trainers wait for a round, and the outer step.

A round takes as long as a link needs for the model's bytes. If that is short beside the inner steps, trainers wait:
steps on older weights cost some loss. Otherwise updates travel in two bits per element, and results in three. If a
round is still long, trainers go on meanwhile, and the model travels in fragments. Each fragment is away for only a part
of the time.
"""

from dataclasses import dataclass, replace

import msgspec

from swarm.charter.manifest import BLOCK_ELEMENTS, RESULT_CODECS, Charter, Codec, Mean, Nesterov, Outer, Reduce
from swarm.charter.needs import stated
from swarm.charter.rules import CHUNKS_A_FRAGMENT

_WORTH = 0.03
"""Share of the inner steps' time. A wait up to this share costs less than steps on older weights."""
_FRAGMENTS = 4
_MOST_CHUNK_ELEMENTS = 2**20
"""A piece of the state then has 4 MB, which the slowest link carries in three seconds."""
_LEAST_CHUNKS = 64
"""In each round, so that every peer of a full group can own one."""
SHORT, LONG = Nesterov(lr=1.0, momentum=0.5), Nesterov(lr=1.0, momentum=0.7)
"""Outer steps for trainers that wait, for any number of peers (`tapestry bench curves`)."""
_SHORT_ROUNDS = 400
BESIDE = Nesterov(lr=1.4, momentum=0.0)
"""Outer step for trainers that go on: momentum and delay work against each other (`tapestry bench curves`)."""
PRETRAINED = Nesterov(lr=1.0, momentum=0.0)
"""Outer step for an adopted model: the plain mean, which never goes further from its weights than the peers did."""
ADAPTER = Nesterov(lr=1.4, momentum=0.0)
"""Outer step for the adapter of several members. Their texts differ, so the mean of their updates is short."""
_CONSORTIUM = 3
"""The fewest members for that step."""


@dataclass(frozen=True)
class Wish:
    """A founder's wishes for the rounds; None for values that `paced` chooses."""

    link_mbit: float = 100.0
    phase_s: float = 200.0
    """Duration of the charter's inner steps."""
    waits: bool | None = None
    fragments: int | None = None
    rounds: int | None = None
    """Length of the run, in rounds."""
    sets_codec: bool = False
    """Whether the founder has asked for a codec."""
    sets_outer: bool = False
    """Whether the founder has asked for an outer step."""


def paced(charter: Charter, wish: Wish) -> tuple[Charter, str]:
    """Adds suitable round settings to a charter whose model is known. Returns the charter and the reason in words."""
    from swarm.chain.run import Run  # numpy

    def round_s_of(run: Run) -> float:
        return (run.part_bytes_total + run.encoded_bytes_total) * 8 / (wish.link_mbit * 1e6)

    if charter.model.checkpoint_digest and charter.training.mode == "diloco" and not wish.sets_outer:
        is_consortium = charter.model.is_adapter and len(charter.members) >= _CONSORTIUM
        is_consortium &= charter.training.due != "seconds"  # its rate is measured for equal steps only
        outer = ADAPTER if is_consortium else PRETRAINED
        charter, wish = msgspec.structs.replace(charter, outer=outer), replace(wish, sets_outer=True)
    run, phase_s = Run(charter), wish.phase_s
    if charter.training.due == "seconds":
        phase_s = charter.training.round_seconds * (wish.fragments or usual_fragments(charter))
    is_plain = charter.training.mode == "diloco" and isinstance(charter.aggregation, Mean)
    if is_plain and not wish.sets_codec and round_s_of(run) > _WORTH * phase_s:
        charter = with_codec(charter, "int2", charter.reduce.result_codec or None)
        run = Run(charter)
    round_s = round_s_of(run)
    why = f"at {wish.link_mbit:g} Mbit/s a round takes about {_time(round_s)}, beside {_time(phase_s)} of inner steps"
    waits = wish.waits if wish.waits is not None else not is_plain or round_s <= _WORTH * phase_s
    if waits:
        why += ": trainers wait for it" + ("" if is_plain else ", as gradients and secure sums need")
        usual = SHORT if wish.rounds is not None and wish.rounds <= _SHORT_ROUNDS else LONG
        keeps_outer = wish.sets_outer or charter.training.mode == "gradient"
        return _with(charter, charter.outer if keeps_outer else usual, waits=True, fragments=wish.fragments or 1), why
    fragments = wish.fragments or usual_fragments(charter)
    why += ": trainers go on meanwhile"
    if fragments > 1:
        why += f", and the model travels in {fragments} parts"
    if round_s > phase_s:
        longer = "--round-seconds" if charter.training.due == "seconds" else "--inner-steps"
        why += f". Such rounds hold them up all the same: take more {longer}"
    return _with(charter, charter.outer if wish.sets_outer else BESIDE, waits=False, fragments=fragments), why


def usual_fragments(charter: Charter) -> int:
    """Fragments for trainers that go on during rounds."""
    chunks = -(-charter.model.parameters // charter.reduce.chunk_elements)
    return max(1, min(_FRAGMENTS, chunks // CHUNKS_A_FRAGMENT, charter.training.inner_steps))


def usual_chunk_elements(parameters: int) -> int:
    """Elements of a chunk. Every frame costs its sender 400 bytes of disk for good, so large models get large ones."""
    elements = Reduce().chunk_elements
    while elements < _MOST_CHUNK_ELEMENTS and parameters >= 2 * elements * _LEAST_CHUNKS * _FRAGMENTS:
        elements *= 2
    return elements


def with_codec(charter: Charter, codec: Codec, of_results: Codec | None = None) -> Charter:
    """The charter with a codec of updates. Results take the codec that goes with it, if chunks have whole blocks."""
    usual = RESULT_CODECS.get(codec)
    if usual is not None and charter.reduce.chunk_elements % BLOCK_ELEMENTS[usual]:
        usual = codec
    reduce = msgspec.structs.replace(
        charter.reduce,
        codec=codec,
        block_elements=BLOCK_ELEMENTS.get(codec, charter.reduce.block_elements),
        result_codec=of_results or usual or "",
    )
    return msgspec.structs.replace(charter, reduce=reduce)


def _with(charter: Charter, outer: Outer, *, waits: bool, fragments: int) -> Charter:
    training = msgspec.structs.replace(charter.training, waits=waits, fragments=fragments)
    return stated(msgspec.structs.replace(charter, training=training, outer=outer))


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
