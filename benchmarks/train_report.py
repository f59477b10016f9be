"""A comparison of training loops as lines for people."""

from benchmarks.train import Document, TrainFigures

_NAMES = {"tapestry": "built-in trainer", "plain": "bare loop"}


def lines(document: Document) -> list[str]:
    return [
        f"{document.device}, {document.precision}; {document.model} model: {document.parameters:,} parameters, "
        f"batches of {document.batch_size} x {document.sequence_length} tokens",
        *map(_line, document.results),
        f"the built-in trainer reaches {document.share_of_plain:.1%} of the compiled bare loop",
        "its time goes to " + ", ".join(f"{name} {share:.1%}" for name, share in document.time.items()),
    ]


def _line(figures: TrainFigures) -> str:
    return (
        f"{_NAMES[figures.engine]}: {figures.tokens_per_s:,.0f} tokens/s, {figures.mfu:.0%} of what large matrices "
        f"reach here, {figures.waiting_share:.1%} of the time waiting for tokens"
    )
