"""Says in a few rows what a newcomer has to know about a new run. `summary.py` has the details, for `--verbose`.

Most rows fit into 80 columns.
"""

from collections.abc import Sequence
from datetime import UTC, datetime

from peers.founding import own_model, summary, throughput
from peers.founding.hyperparameters import DAY_S, TINY_MODEL_PARAMETERS
from peers.founding.options import RunOptions
from peers.founding.useful_size import predict_useful_size
from peers.founding.volunteer_costs import describe_daily_traffic, quote_volunteer
from peers.machine.needs import typical_needs
from peers.machine.quote import Quote
from peers.terminal.figures import format_count, format_duration, format_size
from swarm.charter.manifest import Charter

Row = tuple[str, str]
"""A topic in one word, and the text beside it."""


def format_rows(rows: Sequence[Row]) -> list[str]:
    """Return the rows as the lines of a table."""
    return [f"  {topic:7} {text}" for topic, text in rows]


def training_rows(charter: Charter, options: RunOptions) -> list[Row]:
    """Return the model's origin, the plan, its end and the costs of a run with the built-in trainer."""
    rows: list[Row] = []
    if charter.model.origin:
        rows.append(("from", summary.describe_origin(charter.model)))

    has_clusters = throughput.is_for_clusters(charter.model, options)
    quote = quote_volunteer(charter, options) if charter.training.round_seconds and not has_clusters else None
    rows.append(("plan", _describe_plan(charter, options, quote)))
    is_toy = charter.model.all_parameters < TINY_MODEL_PARAMETERS  # a trial needs neither forecasts nor daily figures
    speed_up = predict_useful_size(charter, options).speed_up
    if speed_up is not None and throughput.peers_at_once(options) > 1 and not is_toy:
        rows.append(("speed", f"{speed_up:g} times one peer's, predicted from simulations of a tiny model"))
    rows += _end_rows(charter, options)

    if has_clusters:
        return [*rows, ("needs", "`tapestry doctor --gateway --charter FILE` checks a gateway's host")]
    rows.append(("a PC", _describe_memory(charter)))
    if quote is not None:
        rows.append(("costs", _describe_costs(quote)))
        # The total of a run of some days hides how hard it works the links.
        if (quote.run_s or 0) > DAY_S and not (options.invites_members or is_toy):
            rows.append(("traffic", describe_daily_traffic(quote, options)))
    return rows


def own_model_rows(charter: Charter, options: RunOptions) -> list[Row]:
    """Return what the author of a training loop has to know."""
    rows = [("loop", "call swarm.join(INVITE) and run.wrap, as in examples/vision.py")]
    if not charter.model.statistics:
        rows.append(("buffers", "none: if the model has BatchNorm, save its whole state_dict"))
    return [*rows, ("rounds", own_model.describe_due(charter)), *_end_rows(charter, options)]


def _end_rows(charter: Charter, options: RunOptions) -> list[Row]:
    """Return when the peers stop training."""
    if options.rounds:
        ending, remedy = summary.describe_last_round(charter, options.rounds)
        return [("end", ending), ("", remedy)]
    activity = "peers then rest" if charter.run.rests_after_plan else "training goes on"
    expiry = datetime.fromtimestamp(charter.run.expires, UTC)
    return [("end", f"{activity} until `tapestry run finish`, or until {expiry:%Y-%m-%d}")]


def _describe_plan(charter: Charter, options: RunOptions, quote: Quote | None) -> str:
    tokens = f"{charter.lr_decay.tokens:,} tokens"
    if options.is_speed_unknown:
        steps = format_count(charter.training.round_steps, "step")
        return f"{tokens}, in rounds of {steps} by each member"

    planned = summary.plan_json(charter, options)
    # A quote for the whole run also counts its last rounds, and is the duration that `join` shows.
    quoted_s = None if quote is None else quote.run_s
    duration = format_duration(quoted_s or planned["decayed_day"] * DAY_S)
    peers = summary.expected_peers(options)
    if not peers:
        return f"{tokens}: about {duration} for {throughput.USUAL_SWARM}"
    return f"{tokens}: about {duration} for {format_count(peers, 'peer')} at {planned['tflops']:g} TFLOP/s"


def _describe_memory(charter: Charter) -> str:
    on_gpu = typical_needs(charter, on_accelerator=True)
    on_cpu = typical_needs(charter, on_accelerator=False)
    return (
        f"{format_size(on_gpu.accelerator_bytes)} on a GPU and {format_size(on_gpu.memory_bytes)} of memory, "
        f"or {format_size(on_cpu.memory_bytes)} with only a CPU"
    )


def _describe_costs(quote: Quote) -> str:
    period = "a month" if quote.run_s is None else "in all"
    return (
        f"{format_size(quote.traffic_bytes)} of traffic and {format_size(quote.written_bytes)} of writes {period}, "
        f"{format_size(quote.disk_bytes)} of disk"
    )
