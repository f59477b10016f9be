"""Chooses the pace of a new run's rounds: the codec, whether trainers wait for a round, and the outer step.

A round takes as long as a link needs for the model's bytes. `with_pacing` tries three things in order:

1. If a round is short compared with the inner steps, trainers wait for it, as steps on older weights cost some loss.
2. Otherwise, the codec shrinks to two bits per element for updates, and three for results, which are the means.
3. If a round is still long, trainers continue during it, which is called *overlap*. The model then travels in
   fragments, so that each fragment is in transit for only a part of the time.

Mode `gradient`, in which peers average gradients instead of DiLoCo updates, allows only the first. Secure sums skip the
second. Without groups, they take the third only if the founder asks for it, because older releases cannot follow.
"""

from msgspec.structs import replace

from peers.founding.options import RunOptions
from swarm.charter.manifest import Charter, Codec, Mean, Nesterov, Outer, Reduce
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_CHUNK_ELEMENTS, MIN_CHUNKS_PER_FRAGMENT
from swarm.vector.codec_names import is_built_in

MAX_WAIT_SHARE = 0.03
"""Waiting for up to this share of the inner steps' time costs less than making steps on older weights."""
_FRAGMENTS = 4
_MAX_FRAGMENT_ELEMENTS = 2_250_000_000
"""9 GB of float32. A node holds a few such vectors beside its state, and a cluster's job writes one in each round."""
_MAX_CHUNKS = 2**16
"""Beyond this many, chunks grow again, because every round hashes a leaf and writes ledger lines for each."""
_USUAL_MAX_CHUNK_ELEMENTS = 2**20
"""A chunk of float32 then has 4 MB, which the slowest link carries in three seconds."""
_MIN_CHUNKS = 64
"""Each round should have this many chunks, so that every peer of a full group can own one."""

# Outer steps for trainers that wait. They suit any number of peers (`tapestry bench curves`).
SHORT_RUN_OUTER = Nesterov(lr=1.0, momentum=0.5)
LONG_RUN_OUTER = Nesterov(lr=1.0, momentum=0.7)
_MAX_SHORT_RUN_ROUNDS = 400
OVERLAPPED_OUTER = Nesterov(lr=1.4, momentum=0.0)
"""Outer step for trainers that do not wait: momentum and delay work against each other (`tapestry bench curves`)."""
PRETRAINED_OUTER = Nesterov(lr=1.0, momentum=0.0)
"""Outer step for an adopted model: the plain mean, which never goes further from its weights than the peers did."""
ADAPTER_OUTER = Nesterov(lr=1.4, momentum=0.0)
"""Outer step for a LoRA adapter of several members. Their updates differ, so their mean has a small norm."""
_MIN_MEMBERS_FOR_ADAPTER_OUTER = 3


def with_pacing(charter: Charter, options: RunOptions) -> Charter:
    """Return a draft, whose model is known, with the codec, overlap, fragments and outer step that suit its links."""
    has_plain_updates = charter.training.mode == "diloco" and isinstance(charter.aggregation, Mean)
    if has_plain_updates and options.codec is None and not _is_round_short(charter, options):
        charter = with_codec(charter, "int2", charter.reduce.result_codec or None)

    waits = options.waits
    if waits is None:
        waits = not _may_overlap_unasked(charter) or _is_round_short(charter, options)

    fragments = options.fragments
    if not fragments:
        fragments = 1 if waits else usual_fragments(charter)

    training = replace(charter.training, waits=waits, fragments=fragments)
    outer = charter.outer if options.sets_outer else usual_outer(charter, options, waits=waits)
    return with_needs(replace(charter, training=training, outer=outer))


def explain_pacing(charter: Charter, options: RunOptions) -> str:
    """Return the reason for the settings that `with_pacing` has given to this charter."""
    training = charter.training
    round_s = _round_seconds(charter, options)
    steps_s = _inner_steps_seconds(charter, options)
    text = (
        f"at {options.link_mbit:g} Mbit/s a round takes about {_format_seconds(round_s)}, "
        f"beside {_format_seconds(steps_s)} of inner steps"
    )

    if training.waits:
        text += ": trainers wait for it"
        if training.mode == "gradient":
            text += ", as gradients need"
        elif options.wait is None and not _is_round_short(charter, options):
            text += "; --no-wait lets them continue"
        return text

    text += ": trainers continue meanwhile"
    if training.fragments > 1:
        text += f", and the model travels in {training.fragments} parts"
    if round_s > steps_s:
        option = "--round-seconds" if training.due == "seconds" else "--inner-steps"
        text += f". Such rounds hold them up all the same: take more {option}"
    return text


def usual_outer(charter: Charter, options: RunOptions, *, waits: bool) -> Outer:
    """Return the outer optimizer that suits the model's origin, the run's length, and whether trainers wait."""
    if charter.model.checkpoint_digest and charter.training.mode == "diloco":
        is_shared_adapter = charter.model.is_adapter and len(charter.members) >= _MIN_MEMBERS_FOR_ADAPTER_OUTER
        # The adapter's rate is measured for equal steps only, and it would multiply the noise of differential privacy.
        if is_shared_adapter and charter.training.due != "seconds" and not options.epsilon:
            return ADAPTER_OUTER
        return PRETRAINED_OUTER
    if not waits:
        return OVERLAPPED_OUTER
    if charter.training.mode == "gradient":
        return charter.outer
    if options.rounds is not None and options.rounds <= _MAX_SHORT_RUN_ROUNDS:
        return SHORT_RUN_OUTER
    return LONG_RUN_OUTER


def _may_overlap_unasked(charter: Charter) -> bool:
    """Return whether trainers continue during a long round if the founder has typed neither --wait nor --no-wait."""
    is_plain = isinstance(charter.aggregation, Mean)
    return charter.training.mode == "diloco" and (is_plain or charter.masks_in_groups)


def _is_round_short(charter: Charter, options: RunOptions) -> bool:
    return _round_seconds(charter, options) <= MAX_WAIT_SHARE * _inner_steps_seconds(charter, options)


def _round_seconds(charter: Charter, options: RunOptions) -> float:
    """Return a link's time for a whole update and all results."""
    from swarm.chain.run import Run  # imports numpy

    run = Run(charter)
    return (run.part_bytes_total + run.encoded_bytes_total) * 8 / (options.link_mbit * 1e6)


def _inner_steps_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the duration of the charter's inner steps."""
    # A round lasts either a number of steps (`round_seconds` is 0) or a fixed time, once for each fragment.
    round_s = charter.training.round_seconds
    if not round_s:
        return options.phase_seconds
    return round_s * (options.fragments or usual_fragments(charter))


def usual_fragments(charter: Charter) -> int:
    """Return the number of fragments for the model's size, but at most one for each inner step.

    Fragments also help trainers that wait for their rounds, because a run with one fragment holds its state twice.
    """
    return min(fragments_by_size(charter), charter.training.inner_steps)


def fragments_by_size(charter: Charter) -> int:
    """Return four fragments, or more for a huge model, or fewer if the model has too few chunks."""
    parameters = charter.model.parameters
    wanted = max(_FRAGMENTS, _divide_rounding_up(parameters, _MAX_FRAGMENT_ELEMENTS))
    chunks = _divide_rounding_up(parameters, charter.reduce.chunk_elements)
    return max(1, min(wanted, chunks // MIN_CHUNKS_PER_FRAGMENT))


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def usual_chunk_elements(parameters: int) -> int:
    """Return the size of a chunk. Large models get large ones, as each frame costs its sender 400 bytes of disk."""
    elements = Reduce().chunk_elements
    # Double the default for as long as each fragment would still have enough chunks.
    while elements < _USUAL_MAX_CHUNK_ELEMENTS and parameters >= 2 * elements * _MIN_CHUNKS * _FRAGMENTS:
        elements *= 2
    # Go beyond the usual maximum only if the model would otherwise have too many chunks.
    while elements < MAX_CHUNK_ELEMENTS and parameters > elements * _MAX_CHUNKS:
        elements *= 2
    return elements


def with_codec(charter: Charter, codec: str, result_codec: Codec | None = None) -> Charter:
    """Return the charter with this codec for updates.

    Without `result_codec`, results take the codec that goes with it, provided that chunks hold whole blocks of that.
    The name of a plug-in changes nothing, because the draft has pinned it already.
    """
    from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS  # imports numpy

    if not is_built_in(codec):
        return charter
    matching_codec = BUILT_IN_CODECS[codec].result_codec
    if matching_codec and charter.reduce.chunk_elements % BLOCK_ELEMENTS[matching_codec]:
        matching_codec = codec
    reduce = replace(
        charter.reduce,
        codec=codec,
        block_elements=BLOCK_ELEMENTS.get(codec, charter.reduce.block_elements),
        result_codec=result_codec or matching_codec,
    )
    return replace(charter, reduce=reduce)


def _format_seconds(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
