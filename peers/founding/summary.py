"""Explains a new run to its founder: the chosen hyperparameters, their risks, and the machines that the run needs.

`tapestry found --verbose` prints this. Most topics have one function that returns fields for `--json`, and one that
returns lines for people. The JSON keys `recipe`, `rungs` and `enough` are released names for the hyperparameters, the
memory modes and the useful size of the swarm. A *memory mode* is the way in which a trainer holds the model: `float32`,
the more compact `lean`, or `streamed`, which copies layers to the GPU one at a time.
"""

import json
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import asdict

from peers.data.shards.conversations import length_warnings
from peers.founding import clusters, expected_swarm, gradients, throughput
from peers.founding.default_model import usual_memory_gb
from peers.founding.hyperparameters import (
    DAY_S,
    MAX_EPOCHS,
    TOKENS_PER_PARAMETER,
    continued_tokens,
    epochs,
    is_long_continuation,
    peak_learning_rate,
    round_to_two_digits,
)
from peers.founding.options import RunOptions
from peers.founding.pacing import MAX_WAIT_SHARE
from peers.founding.presets import link_round_seconds, plans_with_servers, served_round_seconds, server_megabits
from peers.founding.throughput import peer_step_seconds
from peers.founding.useful_size import format_speed_up, predict_useful_size, speed_up_warnings
from peers.founding.volunteer_costs import budget_warnings, describe_daily_traffic, quote_volunteer
from peers.machine import wear
from peers.machine.accelerator import CPU_TFLOPS, GPU_TFLOPS, MemoryMode
from peers.machine.comparison import Fit
from peers.machine.fit import hypothetical_peer
from peers.machine.memory_plan import available_memory_modes
from peers.machine.needs import Needs, needs_of
from peers.machine.trainer_memory import TrainerSetup
from peers.terminal.figures import format_count, format_duration, format_size
from swarm.chain.run import Run
from swarm.chain.schedule import MAX_INNER_FACTOR
from swarm.charter.manifest import DECAY_SHARE, Charter, Corpus, DeclaredOuter, Nesterov, PinnedOuter
from swarm.charter.model import Model, context_of, text_config

_OPTIMIZER_NAMES = {"adamw": "AdamW", "muon": "Muon; AdamW for embeddings and vectors"}
_EXAMPLE_SWARM_SIZES = (50, 200, 1000)
"""The numbers of PCs for which the founder is told how many servers they need."""
_DANGEROUS_RATE_FACTOR = 10
"""A rate this many times the usual one earns a warning."""
_NO_MEMORY_BYTES = 1
"""A memory limit so small that all vectors go to files."""

_Row = tuple[str, str, str]
"""A row of the table of hyperparameters: its name, its value, and the option that changes it."""


def report(charter: Charter, options: RunOptions) -> tuple[dict[str, Any], list[str]]:
    """Return the summary of a run with the built-in trainer, as fields for `--json` and as lines for people."""
    warnings = hyperparameter_warnings(charter, options)
    for corpus in options.corpus or ():
        warnings += length_warnings(corpus, charter.training.sequence_length)

    memory_modes = [
        {
            "rung": memory_mode,
            "accelerator_bytes": needs.accelerator_bytes,
            "memory_bytes": needs.memory_bytes,
            "without_files_bytes": needs.without_files_bytes,
        }
        for memory_mode, needs in _needs_by_memory_mode(charter).items()
    ]
    has_clusters = throughput.is_for_clusters(charter.model, options)
    costs = quote_volunteer(charter, options) if charter.training.round_seconds and not has_clusters else None
    fields = {
        "recipe": hyperparameters_json(charter),
        "rungs": memory_modes,
        "enough": asdict(predict_useful_size(charter, options)),
        "plan": plan_json(charter, options),
        "clusters": clusters.predict_pass(charter, options) if has_clusters else None,
        "costs": None if costs is None else asdict(costs),
        "warnings": warnings,
    }

    lines = format_hyperparameters(charter, options) + format_plan(charter, options)
    lines += format_speed_up(charter, options)
    if has_clusters:
        lines += clusters.format_prediction(charter, options)
    else:
        lines += format_memory_modes(charter, options.gpu_gb)
    if costs is not None:
        lines += [
            "predicted costs of a PC that is always on, which `tapestry join --monthly-gb G --hours H` limits:",
            f"  {costs.sentence}",
        ]
        if not options.invites_members:
            lines.append(f"  Traffic: {describe_daily_traffic(costs, options)}.")
    lines += [f"warning: {text}" for text in warnings]
    return fields, lines


def hyperparameters_json(charter: Charter) -> dict[str, Any]:
    """Return the hyperparameters as fields for `--json`."""
    training = charter.training
    return {
        "tokens": charter.lr_decay.tokens,
        "inner_optimizer": training.recipe.optimizer,
        "inner_lr": training.inner_lr,
        "warmup_steps": training.recipe.warmup_steps,
        "sequence_length": training.sequence_length,
        "batch_size": training.batch_size,
        "inner_steps": training.inner_steps,
        "round_seconds": training.round_seconds,
        "codec": charter.reduce.codec_name,
        "days": _valid_days(charter),
        "corpora": [
            {"name": corpus.name, "share": corpus.share, "epochs": times, "replay": corpus.replay}
            for corpus, times in _corpora_with_epochs(charter)
        ],
    }


def format_hyperparameters(charter: Charter, options: RunOptions) -> list[str]:
    """Return the hyperparameters as a table, with the option that changes each row."""
    model = charter.model
    training = charter.training
    tokens = charter.lr_decay.tokens
    step_tokens = training.batch_size * training.sequence_length
    shape = f"{training.batch_size:,} x {training.sequence_length:,}"
    expiry = datetime.fromtimestamp(charter.run.expires, UTC)
    whose_steps = "all peers together" if training.due == "seconds" else "each peer"
    rate = f"{training.inner_lr:g} at its peak"
    if Run(charter).is_adaptive:
        rate += f"; up to {MAX_INNER_FACTOR:g} times that with many peers"

    rows: list[_Row] = []
    if model.is_adapter:
        rows.append(("adapter", f"LoRA of rank {model.adapter.rank}, alpha {model.adapter.alpha}", "--lora"))
        rows.append(("layers", ",".join(model.adapter.targets), "--lora-targets"))
    rows += [
        ("tokens", f"{tokens:,} by all peers together", "--tokens"),
        ("context", f"{training.sequence_length:,} tokens", "--sequence-length"),
        ("batch", f"{shape} = {step_tokens:,} tokens a step and peer", "--batch-size"),
        ("inner", _OPTIMIZER_NAMES[training.recipe.optimizer], "--inner-optimizer"),
        ("rate", rate, "--inner-lr"),
        ("warm-up", f"{format_count(training.recipe.warmup_steps, 'step')} of {whose_steps}", "--warmup-steps"),
        ("decay", f"linear, over the last {round(DECAY_SHARE * tokens):,} tokens", "--tokens"),
        *_round_rows(charter, options),
        (
            "end",
            f"the run ends after {format_count(_valid_days(charter), 'day')}, on {expiry:%Y-%m-%d}",
            "--valid-days",
        ),
    ]
    for corpus, times in _corpora_with_epochs(charter):
        kind = "replay" if corpus.replay else "corpus"
        rows.append((kind, f"{corpus.name}: share {100 * corpus.share:.3g}%, {times:,.1f} epochs", "DIR=SHARE"))

    if model.origin:
        verb = "adapt" if model.is_adapter else "continue"
        title = f"settings to {verb} {describe_origin(model)}:"
    else:
        title = "settings to train from scratch:"
    width = max(len(value) for _, value, _ in rows)
    return [title, *(f"  {name:8} {value:{width}}  {option}" for name, value, option in rows)]


def describe_origin(model: Model) -> str:
    """Return the name and the licence of an adopted model."""
    licence = f"licence {model.licence}" if model.licence else "no licence in its card"
    return f"{model.origin} ({licence})"


def _round_rows(charter: Charter, options: RunOptions) -> list[_Row]:
    """Return the rows of the table that describe the outer step, the length of a round and its traffic."""
    training = charter.training
    step_s = peer_step_seconds(charter, options)
    peer = _describe_peer(options)

    steps = format_count(training.inner_steps, "inner step")
    if training.due == "seconds":
        steps += " or more"
        if training.fragments > 1:
            steps += f" in {training.fragments} rounds"
        round_steps = format_count(int(training.round_seconds / step_s), "step")
        round_row = ("round", f"{training.round_seconds:g} s: up to {round_steps} of {peer}", "--round-seconds")
    else:
        steps_s = training.round_steps * step_s
        duration = format_duration(steps_s) if steps_s >= 1 else "under 1 s"
        round_row = ("round", f"after everybody's steps: {duration} on {peer}", "--inner-steps")

    rows: list[_Row] = []
    outer = charter.outer
    if isinstance(outer, Nesterov) and outer.schedule == "adaptive":
        rows.append(("DiLoCo", f"{steps}, outer rate 1 to {outer.lr:g}", "--inner-steps"))
        rows.append(("momentum", f"0 to {outer.momentum:g} by peers and length; fades in the decay", "--tokens"))
    elif isinstance(outer, DeclaredOuter):
        rows.append(("step", f"on the mean gradient of {steps} of each peer", "--inner-steps"))
    elif isinstance(outer, PinnedOuter):
        rows.append(("DiLoCo", f"{steps}, outer {outer.name} at rate {outer.lr:g}", "--inner-steps"))
    else:
        rows.append(("DiLoCo", f"{steps}, outer rate {outer.lr:g}", "--inner-steps"))
    rows.append(round_row)

    overlap = "wait for" if training.waits else "continue during"
    if throughput.is_secure(charter, options):
        other_choice = "--no-wait" if training.waits else "--wait"
        rows.append(("updates", f"masked, in one byte; trainers {overlap} rounds", other_choice))
    else:
        rows.append(("updates", f"{charter.reduce.codec_name}; trainers {overlap} rounds", "--codec"))

    link_s = throughput.link_seconds(charter, options) / training.fragments
    rows.append(("link", f"{options.link_mbit:g} Mbit/s, busy for up to {link_s:,.1f} s a round", "--link-mbit"))
    return rows


def plan_json(charter: Charter, options: RunOptions) -> dict[str, Any]:
    """Return the expected swarm, and the predicted days on which the rate's decay begins and ends, for `--json`."""
    tokens_per_day = throughput.tokens_per_s(charter, options) * DAY_S
    return {
        "peers": throughput.peers_at_once(options),
        "tflops": options.tflops or GPU_TFLOPS,
        "assumed": [name for name, value in (("peers", options.peers), ("tflops", options.tflops)) if value is None],
        "tokens_per_day": round(tokens_per_day),
        "waiting_share": throughput.waiting_share(charter, options),
        "decay_day": (1 - DECAY_SHARE) * charter.lr_decay.tokens / tokens_per_day,
        "decayed_day": charter.lr_decay.tokens / tokens_per_day,
    }


def format_plan(charter: Charter, options: RunOptions) -> list[str]:
    """Return the plan as lines, with how often the text repeats, and a remedy if the tokens do not fit the days."""
    peers = expected_peers(options)
    if options.is_speed_unknown:
        lines = [f"plan for {format_count(len(charter.members), 'member')}:"]
    else:
        lines = _format_predicted_times(charter, options)
    lines += [f"  {advice}" for advice in _time_advice(charter, options)]
    lines += [f"  {line}" for line in _describe_ending(charter, options)]

    for corpus, times in _corpora_with_epochs(charter):
        lines.append(f"  by then, corpus {corpus.name} is read {times:,.2f} times")
    if not charter.data.main_corpora:
        own_share = 1 - sum(corpus.share for corpus in charter.data.corpora)
        peer_tokens = int(own_share * charter.lr_decay.tokens) // (peers or throughput.REFERENCE_PEERS)
        lines.append(f"  by then, each peer reads {peer_tokens:,} tokens, and repeats its own text if that is shorter")
    return lines + [f"  {advice}" for advice in _cpu_advice(charter, options)]


def plan_advice(charter: Charter, options: RunOptions) -> list[str]:
    """Return those lines of the plan that ask the founder to change something."""
    return _time_advice(charter, options) + _cpu_advice(charter, options)


def expected_peers(options: RunOptions) -> int | None:
    """Return how many peers train all day, or None if the plan is for the usual swarm of part-time PCs."""
    if not options.peers and (options.tflops or 0) >= throughput.CLUSTER_TFLOPS:
        return throughput.USUAL_CLUSTERS
    return options.peers


def describe_last_round(charter: Charter, planned_rounds: int) -> list[str]:
    """Return two lines, which say that `--rounds` does not stop the peers, and what does."""
    last_round = planned_rounds * charter.training.fragments  # `--rounds` counts those of each fragment
    return [
        f"training goes on past round {last_round} until `tapestry run finish`",
        f"`tapestry join --max-rounds {last_round}` stops a peer at that round",
    ]


def _format_predicted_times(charter: Charter, options: RunOptions) -> list[str]:
    planned = plan_json(charter, options)
    peers = expected_peers(options)
    swarm = f"{format_count(peers, 'peer')} at once" if peers else throughput.USUAL_SWARM
    assumed = " and ".join(f"--{name}" for name in planned["assumed"])
    hint = f" (assumed; give {assumed} for another swarm)" if assumed else ""
    decay_start = format_duration(planned["decay_day"] * DAY_S)
    decay_end = format_duration(planned["decayed_day"] * DAY_S)
    return [
        f"plan for {swarm}, at {planned['tflops']:g} TFLOP/s each{hint}:",
        f"  the rate begins to decay after about {decay_start}, and is at a hundredth after {decay_end}",
    ]


def _time_advice(charter: Charter, options: RunOptions) -> list[str]:
    """Return remedies for trainers that wait much, and for tokens that do not fit into the run's days."""
    if options.is_speed_unknown:
        return []
    advice: list[str] = []
    waiting_share = throughput.waiting_share(charter, options)
    if charter.training.mode == "gradient":
        advice += gradients.waiting_advice(charter, options)
    elif waiting_share >= MAX_WAIT_SHARE:
        advice.append(f"trainers wait {waiting_share:.0%} of the time: longer rounds lower that share")
    if _expires_before_decay_ends(charter, options):
        days = format_count(_valid_days(charter), "day")
        advice.append(f"the run ends before its plan, after {days}: lower --tokens, or raise --valid-days")
    return advice


def _cpu_advice(charter: Charter, options: RunOptions) -> list[str]:
    """Return a reminder if the sizes were chosen for assumed GPUs, and this machine has none."""
    if options.tflops is not None or options.sets_sizes or expected_swarm.has_gpu():
        return []
    cpu_step_s = peer_step_seconds(charter, RunOptions(tflops=CPU_TFLOPS))
    step = f", and a CPU needs about {format_duration(cpu_step_s)} for a step" if cpu_step_s >= 1 else ""
    return [f"this machine has no GPU{step}: if CPUs will train, found with --tflops {CPU_TFLOPS:g}"]


def _describe_ending(charter: Charter, options: RunOptions) -> list[str]:
    """Return what follows the plan, or nothing if the run expires about then."""
    if options.rounds:
        return describe_last_round(charter, options.rounds)
    if _expires_before_decay_ends(charter, options):
        return []
    if charter.run.rests_after_plan:
        return ["the peers then rest: end the run with `tapestry run finish`, or plan more tokens"]
    if plan_json(charter, options)["decayed_day"] < (1 - DECAY_SHARE) * options.valid_days:
        return ["later rounds teach little: end the run then with `tapestry run finish`, or plan more tokens"]
    return []


def _expires_before_decay_ends(charter: Charter, options: RunOptions) -> bool:
    return round(plan_json(charter, options)["decayed_day"], 1) > _valid_days(charter)


def auxiliary_peers_json(charter: Charter) -> list[dict[str, int]]:
    """Return how many auxiliary peers swarms of several sizes need, for `--json`.

    They need none unless rounds have a fixed length in seconds, within which all traffic has to fit.
    """
    from swarm.reduce.cohorts import auxiliary_peers_needed  # imports numpy

    if not charter.training.round_seconds:
        return []
    return [{"trainers": pcs, "needed": auxiliary_peers_needed(Run(charter), pcs)} for pcs in _EXAMPLE_SWARM_SIZES]


def format_auxiliary_peers(charter: Charter) -> str:
    """Return a line that says how many auxiliary peers the run needs."""
    if not charter.training.round_seconds:
        return "rounds take as long as the links need, so no number of auxiliary peers is required"
    needs = ", ".join(f"{row['needed']:,} for {row['trainers']:,} PCs" for row in auxiliary_peers_json(charter))
    return (
        f"auxiliary peers at 1 Gbit/s that the bytes need, this server included: {needs}; "
        "dialable PCs carry what is missing (docs/guides/networks.md, Servers)"
    )


def hyperparameter_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Return the risks of the run's hyperparameters, each with its remedy."""
    warnings = _learning_warnings(charter, options) + speed_up_warnings(charter, options)
    if throughput.is_for_clusters(charter.model, options):
        return warnings + clusters.round_warnings(charter, options)

    warnings += budget_warnings(charter, options)
    warnings += small_pc_warnings(charter, options.gpu_gb)
    if charter.training.due != "seconds":
        return warnings

    warnings += _link_warnings(charter, options)
    if charter.training.round_seconds < peer_step_seconds(charter, options):
        warnings.append(
            f"{_describe_peer(options)}'s step takes longer than a round: raise --round-seconds, or lower --batch-size"
        )
    return warnings


def _link_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Return a warning if timed rounds are too short for the links, or depend on the servers' uplinks."""
    round_s = charter.training.round_seconds
    if round_s >= link_round_seconds(charter, options.link_mbit):
        return []

    served_s = served_round_seconds(charter, options)
    if round_s >= served_s:
        needed_mbit = round_to_two_digits(server_megabits(charter, options) / round_s)
        return [f"rounds need a server uplink of about {needed_mbit:,g} Mbit/s: if yours is slower, give --server-mbit"]

    links = f"links of {options.link_mbit:g} Mbit/s"
    if plans_with_servers(charter, options):
        links += f" and servers with {options.server_mbit:,g} Mbit/s (--server-mbit)"
    return [
        f"{links} need rounds of {served_s:g} s, or newcomers get little of them: "
        "raise --round-seconds, or take a smaller model"
    ]


def _learning_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Return the reasons why the model might learn badly: its text, its tokens, its rate or its loss."""
    model = charter.model
    warnings: list[str] = []

    if model.checkpoint_digest and not options.replays and not model.is_adapter:
        if len(charter.data.corpora) < 2:
            warnings.append(
                "without general text the model will forget what it knows: pack text like that of its pre-training, "
                "and give it with --replay DIR"
            )
        else:
            warnings.append(
                "one corpus should be like the model's pre-training text, or it loses what it knows: name that one "
                "with --replay"
            )
    is_forgetful = options.replays or (model.checkpoint_digest and not model.is_adapter)
    if is_forgetful and throughput.is_for_clusters(model, options):
        warnings.append("--replay reaches only built-in trainers, so a cluster's job must mix in general text itself")

    for corpus, times in _corpora_with_epochs(charter):
        if round(times, 1) > MAX_EPOCHS:
            warnings.append(
                f"corpus {corpus.name} is repeated for {times:,.1f} epochs, and more than {MAX_EPOCHS} teach little: "
                "bring more text, or lower --tokens or its share"
            )

    needed_tokens = TOKENS_PER_PARAMETER * model.parameters
    if not model.checkpoint_digest and charter.lr_decay.tokens < needed_tokens:
        warnings.append(
            f"a new model of this size needs about {needed_tokens:,} tokens: bring more text, "
            "take a smaller --config, or continue an open model with --adopt"
        )

    rate = charter.training.inner_lr
    safe_rate = peak_learning_rate(model, tokens=continued_tokens(charter, options))
    if model.checkpoint_digest and rate > _DANGEROUS_RATE_FACTOR * safe_rate:
        warnings.append(f"a rate of {rate:g} can wreck a pretrained model: take --inner-lr {safe_rate:g}")

    length = charter.training.sequence_length
    context = context_of(json.loads(model.config_json))
    is_long = is_long_continuation(model, continued_tokens(charter, options))
    if is_long and not options.sequence_length and context and context > length:
        warnings.append(
            f"so long a run on sequences of {length:,} tokens may weaken the model's context of {context:,}: raise "
            "--sequence-length if the peers have the memory, because it cannot be changed later"
        )

    if text_config(json.loads(model.config_json)).get("router_aux_loss_coef") and not charter.training.router_loss:
        warnings.append("the loss does not balance the experts: set output_router_logits in the model's config.json")
    return warnings


def format_memory_modes(charter: Charter, gpu_gb: float) -> list[str]:
    """Return a line on the needs of each memory mode, down to the first one that fits the smallest card."""
    lines: list[str] = []
    for memory_mode, needs in _needs_by_memory_mode(charter).items():
        in_memory = needs_of(charter, TrainerSetup(on_accelerator=True, memory_mode=memory_mode))
        memory = f"{format_size(in_memory.memory_bytes)} of memory"
        wears_disk = wear.is_heavy(needs, wear.min_round_s(charter, needs))
        if wears_disk and needs.without_files_bytes > 1.25 * needs.memory_bytes:
            memory += f", or {format_size(needs.memory_bytes)} with vectors in files"
        gpu_memory = format_size(needs.accelerator_bytes)
        lines.append(f"in {memory_mode} mode a PC needs {gpu_memory} on its GPU, and {memory}")
        if needs.accelerator_bytes <= gpu_gb * 1e9:
            break
    return lines


def small_pc_warnings(charter: Charter, gpu_gb: float) -> list[str]:
    """Return a warning if the usual PC with the smallest card cannot train the run, or would wear out its disk."""
    memory_gb = usual_memory_gb(gpu_gb)
    pc = hypothetical_peer(gpu_gb, memory_gb)
    needs = pc.needs(charter)
    hardware = f"--gpu-gb {gpu_gb:g} and the usual {memory_gb} GB of memory"
    if pc.fit(charter) is Fit.TOO_SMALL:
        return [
            f"a PC needs {format_size(needs.accelerator_bytes)} on its GPU and {format_size(needs.memory_bytes)} of "
            f"memory, too much for {hardware}: take a smaller model, or plan for larger machines"
        ]

    round_s = wear.min_round_s(charter, needs)
    if wear.is_heavy(needs, round_s):
        disk_wear = wear.describe_wear(needs, round_s)
        return [f"with {hardware}, {disk_wear}: `join` asks its owner; a smaller model needs no files"]
    return []


def format_small_server(charter: Charter) -> list[str]:
    """Return a line on a server that keeps its vectors in files, provided that this at least halves its memory."""
    needs = needs_of(charter, TrainerSetup(has_trainer=False, memory_bytes=_NO_MEMORY_BYTES))
    if 2 * needs.memory_bytes > needs.without_files_bytes:
        return []
    resources = f"{format_size(needs.memory_bytes)} of memory and {format_size(needs.disk_bytes)} of disk"
    return [
        f"a smaller server does with {resources}, since {wear.describe_wear(needs, wear.min_round_s(charter, needs))}"
    ]


def _needs_by_memory_mode(charter: Charter) -> dict[MemoryMode, Needs]:
    """Return the least that a PC with a GPU needs in each memory mode. An adapter run has no memory modes."""
    if charter.model.is_adapter:
        return {}
    return {
        mode: needs_of(charter, TrainerSetup(on_accelerator=True, memory_mode=mode, memory_bytes=_NO_MEMORY_BYTES))
        for mode in available_memory_modes(charter, TrainerSetup(on_accelerator=True))
    }


def _corpora_with_epochs(charter: Charter) -> list[tuple[Corpus, float]]:
    corpora = charter.data.corpora
    return list(zip(corpora, epochs(corpora, charter.lr_decay.tokens), strict=True))


def _describe_peer(options: RunOptions) -> str:
    return "a gaming GPU" if options.tflops is None else "an expected peer"


def _valid_days(charter: Charter) -> int:
    return (charter.run.expires - charter.run.created) // DAY_S
