"""Chooses how the rounds of a new run go: the codec, whether trainers wait for a round, and the outer step.

A round takes as long as a link needs for the model's bytes. If that is short beside the inner steps, trainers wait:
steps on older weights cost some loss. Otherwise updates travel in two bits per element, and results in three. If a
round is still long, trainers go on meanwhile, and the model travels in fragments. Each fragment is away for only a part
of the time.
"""

from msgspec.structs import replace

from peers.founding.options import RunOptions
from swarm.charter.manifest import BLOCK_ELEMENTS, RESULT_CODECS, Charter, Codec, Mean, Nesterov, Outer, Reduce
from swarm.charter.needs import stated
from swarm.charter.rules import CHUNKS_A_FRAGMENT, MAX_CHUNK_ELEMENTS

_WORTH = 0.03
"""Share of the inner steps' time. A wait up to this share costs less than steps on older weights."""
_FRAGMENTS = 4
_MAX_FRAGMENT_ELEMENTS = 2_250_000_000
"""9 GB of float32. A node holds a few such vectors beside its state, and a job hands one over in each round."""
_MAX_CHUNKS = 2**16
"""Beyond so many, chunks grow again: every round hashes a leaf for each, and the ledger has lines for each."""
_MAX_CHUNK_ELEMENTS = 2**20
"""A piece of the state then has 4 MB, which the slowest link carries in three seconds."""
_MIN_CHUNKS = 64
"""In each round, so that every peer of a full group can own one."""
SHORT_RUN_OUTER, LONG_RUN_OUTER = Nesterov(lr=1.0, momentum=0.5), Nesterov(lr=1.0, momentum=0.7)
"""Outer steps for trainers that wait, for any number of peers (`tapestry bench curves`)."""
_SHORT_ROUNDS = 400
OVERLAPPED_OUTER = Nesterov(lr=1.4, momentum=0.0)
"""Outer step for trainers that go on: momentum and delay work against each other (`tapestry bench curves`)."""
PRETRAINED_OUTER = Nesterov(lr=1.0, momentum=0.0)
"""Outer step for an adopted model: the plain mean, which never goes further from its weights than the peers did."""
ADAPTER_OUTER = Nesterov(lr=1.4, momentum=0.0)
"""Outer step for the adapter of several members. Their texts differ, so the mean of their updates is short."""
_CONSORTIUM = 3
"""The fewest members for that step."""


def with_pacing(charter: Charter, options: RunOptions) -> Charter:
    """Adds suitable round settings to a charter whose model is known."""
    if _is_plain(charter) and options.codec is None and not _is_short(charter, options):
        charter = with_codec(charter, "int2", charter.reduce.result_codec or None)
    waits = options.waits if options.waits is not None else not _is_plain(charter) or _is_short(charter, options)
    fragments = options.fragments or (1 if waits else usual_fragments(charter))
    training = replace(charter.training, waits=waits, fragments=fragments)
    outer = charter.outer if options.sets_outer else usual_outer(charter, options, waits=waits)
    return stated(replace(charter, training=training, outer=outer))


def explain_pacing(charter: Charter, options: RunOptions) -> str:
    """The reason for the settings that `with_pacing` has given to this charter."""
    training, round_s, phase_s = charter.training, _round_s(charter, options), _phase_s(charter, options)
    why = (
        f"at {options.link_mbit:g} Mbit/s a round takes about {_time(round_s)}, beside {_time(phase_s)} of inner steps"
    )
    if training.waits:
        return f"{why}: trainers wait for it" + ("" if _is_plain(charter) else ", as gradients and secure sums need")
    why += ": trainers go on meanwhile"
    if training.fragments > 1:
        why += f", and the model travels in {training.fragments} parts"
    if round_s > phase_s:
        longer = "--round-seconds" if training.due == "seconds" else "--inner-steps"
        why += f". Such rounds hold them up all the same: take more {longer}"
    return why


def usual_outer(charter: Charter, options: RunOptions, *, waits: bool) -> Outer:
    if charter.model.checkpoint_digest and charter.training.mode == "diloco":
        is_consortium = charter.model.is_adapter and len(charter.members) >= _CONSORTIUM
        # The adapter's rate is measured for equal steps only, and it would multiply the noise of differential privacy.
        return (
            ADAPTER_OUTER
            if is_consortium and charter.training.due != "seconds" and not options.epsilon
            else PRETRAINED_OUTER
        )
    if not waits:
        return OVERLAPPED_OUTER
    if charter.training.mode == "gradient":
        return charter.outer
    return SHORT_RUN_OUTER if options.rounds is not None and options.rounds <= _SHORT_ROUNDS else LONG_RUN_OUTER


def _is_plain(charter: Charter) -> bool:
    return charter.training.mode == "diloco" and isinstance(charter.aggregation, Mean)


def _is_short(charter: Charter, options: RunOptions) -> bool:
    return _round_s(charter, options) <= _WORTH * _phase_s(charter, options)


def _round_s(charter: Charter, options: RunOptions) -> float:
    """A link's time for a whole update and all results."""
    from swarm.chain.run import Run  # numpy

    run = Run(charter)
    return (run.part_bytes_total + run.encoded_bytes_total) * 8 / (options.link_mbit * 1e6)


def _phase_s(charter: Charter, options: RunOptions) -> float:
    """The duration of the charter's inner steps."""
    round_s = charter.training.round_seconds
    return round_s * (options.fragments or usual_fragments(charter)) if round_s else options.phase_seconds


def usual_fragments(charter: Charter) -> int:
    """Also for trainers that wait for their rounds, because a run with one fragment holds its state twice."""
    return min(fragments_by_size(charter), charter.training.inner_steps)


def fragments_by_size(charter: Charter) -> int:
    parameters = charter.model.parameters
    wanted = max(_FRAGMENTS, -(-parameters // _MAX_FRAGMENT_ELEMENTS))
    return max(1, min(wanted, -(-parameters // charter.reduce.chunk_elements) // CHUNKS_A_FRAGMENT))


def usual_chunk_elements(parameters: int) -> int:
    """Elements of a chunk. Every frame costs its sender 400 bytes of disk for good, so large models get large ones."""
    elements = Reduce().chunk_elements
    while elements < _MAX_CHUNK_ELEMENTS and parameters >= 2 * elements * _MIN_CHUNKS * _FRAGMENTS:
        elements *= 2
    while elements < MAX_CHUNK_ELEMENTS and parameters > elements * _MAX_CHUNKS:
        elements *= 2
    return elements


def with_codec(charter: Charter, codec: Codec, of_results: Codec | None = None) -> Charter:
    """The charter with a codec of updates. Results take the codec that goes with it, if chunks have whole blocks."""
    usual = RESULT_CODECS.get(codec)
    if usual is not None and charter.reduce.chunk_elements % BLOCK_ELEMENTS[usual]:
        usual = codec
    reduce = replace(
        charter.reduce,
        codec=codec,
        block_elements=BLOCK_ELEMENTS.get(codec, charter.reduce.block_elements),
        result_codec=of_results or usual or "",
    )
    return replace(charter, reduce=reduce)


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
