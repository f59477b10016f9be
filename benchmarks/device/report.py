"""A device measurement as lines for people."""

from benchmarks.device.copies import Link
from benchmarks.device.measure import Document, OptimiserFacts, Throughput
from benchmarks.device.rungs import RungFacts

_GIB = 2**30
_MB = 1e6


def lines(document: Document) -> list[str]:
    device, model = document.device, document.model
    return [
        f"{device.kind}: {device.name}, {device.memory_bytes / _GIB:.1f} GiB, computes {', '.join(device.dtypes)}",
        f"{model.source} model: {model.parameters:,} parameters, batches of {model.batch_size} x "
        f"{model.sequence_length} tokens, {model.vocabulary:,} words",
        *(_throughput(result, device.chosen_dtype) for result in document.results),
        *(_optimiser(optimiser) for optimiser in document.optimisers),
        *(() if document.link is None else (_link(document.link),)),
        *(line for facts in document.rungs for line in _rung(facts)),
    ]


def _link(link: Link) -> str:
    pageable = f"{link.pageable.up_gb_s:.1f} GB/s to the device and {link.pageable.down_gb_s:.1f} back"
    if link.pinned is None:
        return f"copies: {pageable}; pinned memory was refused ({link.refusal})"
    return f"copies: {pageable}; with pinned memory {link.pinned.up_gb_s:.1f} and {link.pinned.down_gb_s:.1f}"


def _rung(facts: RungFacts) -> list[str]:
    title = f"{facts.rung} rung, {facts.optimizer}"
    if facts.cause:
        return [f"{title}: does not run here ({facts.cause})"]
    found = [
        f"{title}: {facts.tokens_per_s:,.0f} tokens/s at {facts.micro_batch} sequences, not compiled",
        f"  the optimizer takes {100 * facts.optimizer_s / facts.step_s:.0f} % of a step",
        f"  host: {facts.host_bytes / _GIB:.2f} GiB at the peak, {facts.predicted_host_bytes / _GIB:.2f} predicted",
    ]
    if facts.peak_bytes is not None and facts.least_bytes is not None:
        least = f"{facts.least_bytes / _GIB:.2f} in the smallest step, {facts.predicted_bytes / _GIB:.2f} predicted"
        found.append(f"  device: {facts.peak_bytes / _GIB:.2f} GiB at the peak; {least}")
    if facts.copy_wait_share is not None:
        found.append(f"  the passes wait for copies in {100 * facts.copy_wait_share:.0f} % of a step")
    if facts.pinning_refusal:
        found.append(f"  pinned memory was refused ({facts.pinning_refusal})")
    if facts.loss_gap is not None:
        found.append(f"  losses lie within {100 * facts.loss_gap:.3f} % of those of the highest rung")
    return found


def _throughput(result: Throughput, chosen: str) -> str:
    if result.micro_batch == 0:
        return f"{result.dtype}: not even one sequence fits into memory with its optimiser step"
    limit = "the most that fits" if result.is_limit else "more was not asked for"
    limit += ", with activation checkpointing" * result.is_checkpointed
    peak = "" if result.peak_bytes is None else f", {result.peak_bytes / _GIB:.2f} GiB at the peak"
    mark = " (a peer here uses this)" if result.dtype == chosen else ""
    pace = f"{result.tokens_per_s:,.0f} tokens/s at {result.micro_batch} sequences"
    return f"{result.dtype}: {pace} ({limit}){peak}{mark}" + (result.compiling and f"; {result.compiling}")


def _optimiser(optimiser: OptimiserFacts) -> str:
    if optimiser.cause:
        return f"{optimiser.name}: does not run here ({optimiser.cause})"
    return f"{optimiser.name}: {optimiser.state_bytes / _MB:.2f} MB of state, {optimiser.step_s * 1e3:.1f} ms a step"
