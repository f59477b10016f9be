"""Puts a new run's recipe, its dangers, and the machines and servers that it needs into words and into JSON."""

import json
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import asdict

from peers.data.shards.conversations import length_warnings
from peers.founding import clusters, expected_swarm, hyperparameters
from peers.founding.default_model import usual_memory_gb
from peers.founding.hyperparameters import (
    DAY_S,
    MAX_EPOCHS,
    TOKENS_PER_PARAMETER,
    epochs,
    peak_learning_rate,
    peer_step_seconds,
)
from peers.founding.options import RunOptions
from peers.founding.presets import link_round_seconds
from peers.founding.useful_size import predict_useful_size
from peers.machine import wear
from peers.machine.accelerator import MemoryMode
from peers.machine.fit import Fit, described
from peers.machine.needs import Needs, available_memory_modes, needs_of
from peers.machine.trainer_memory import Choices
from peers.terminal.figures import format_count, format_duration, in_bytes
from swarm.chain.run import Run
from swarm.chain.schedule import MAX_INNER_FACTOR
from swarm.charter.manifest import DECAY_SHARE, Charter, Nesterov
from swarm.charter.model import text_config

_OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon; AdamW for embeddings and vectors"}
_SWARMS = (50, 200, 1000)
"""Numbers of PCs for which a founder learns the servers."""
_DANGEROUS = 10
"""Times the recipe's rate."""
_NO_ROOM = 1
"""Bytes of memory with which all vectors go to files."""


def report(charter: Charter, options: RunOptions) -> tuple[dict[str, Any], list[str]]:
    """The recipe of the built-in trainer, as fields for `--json` and as lines."""
    dangers = hyperparameter_warnings(charter, options)
    dangers += [
        line for text in options.corpus or () for line in length_warnings(text, charter.training.sequence_length)
    ]
    keys = ("accelerator_bytes", "memory_bytes", "without_files_bytes")
    memory_modes = [
        {"rung": memory_mode} | {key: getattr(least, key) for key in keys}
        for memory_mode, least in _least(charter).items()
    ]
    fields = {
        "recipe": hyperparameters_json(charter),
        "rungs": memory_modes,
        "enough": asdict(predict_useful_size(charter)),
    }
    has_clusters = hyperparameters.is_for_clusters(charter.model, options)
    passes = clusters.predict_pass(charter, options) if has_clusters else None
    return fields | {"plan": plan_json(charter, options), "clusters": passes, "warnings": dangers}, [
        *format_hyperparameters(charter, options),
        *format_plan(charter, options),
        *(
            clusters.format_prediction(charter, options)
            if has_clusters
            else format_memory_modes(charter, options.gpu_gb)
        ),
        *(f"warning: {text}" for text in dangers),
    ]


def hyperparameters_json(charter: Charter) -> dict[str, Any]:
    """The recipe for `--json`."""
    training, corpora, tokens = charter.training, charter.data.corpora, charter.lr_decay.tokens
    return {
        "tokens": tokens,
        "inner_optimizer": training.recipe.optimizer,
        "inner_lr": training.inner_lr,
        "warmup_steps": training.recipe.warmup_steps,
        "sequence_length": training.sequence_length,
        "batch_size": training.batch_size,
        "inner_steps": training.inner_steps,
        "round_seconds": training.round_seconds,
        "codec": charter.reduce.codec,
        "days": _days(charter),
        "corpora": [
            {"name": corpus.name, "share": corpus.share, "epochs": times}
            for corpus, times in zip(corpora, epochs(corpora, tokens), strict=True)
        ],
    }


def format_hyperparameters(charter: Charter, options: RunOptions) -> list[str]:
    """The recipe as a table, with the option that changes each row."""
    model, training, corpora, tokens = charter.model, charter.training, charter.data.corpora, charter.lr_decay.tokens
    step_tokens = training.batch_size * training.sequence_length
    shape = f"{training.batch_size:,} x {training.sequence_length:,}"
    expiry = datetime.fromtimestamp(charter.run.expires, UTC)
    whose = "all peers together" if training.due == "seconds" else "each peer"
    raised = f"; up to {MAX_INNER_FACTOR:g} times that with many peers" * Run(charter).is_adaptive
    of_adapter = [
        ("adapter", f"LoRA of rank {model.adapter.rank}, alpha {model.adapter.alpha}", "--lora"),
        ("layers", ",".join(model.adapter.targets), "--lora-targets"),
    ]
    rows = [
        *(of_adapter if model.is_adapter else []),
        ("tokens", f"{tokens:,} by all peers together", "--tokens"),
        ("context", f"{training.sequence_length:,} tokens", "--sequence-length"),
        ("batch", f"{shape} = {step_tokens:,} tokens a step and peer", "--batch-size"),
        ("inner", _OPTIMIZERS[training.recipe.optimizer], "--inner-optimizer"),
        ("rate", f"{training.inner_lr:g} at its peak{raised}", "--inner-lr"),
        ("warm-up", f"{format_count(training.recipe.warmup_steps, 'step')} of {whose}", "--warmup-steps"),
        ("decay", f"linear, over the last {round(DECAY_SHARE * tokens):,} tokens", "--tokens"),
        *_round_rows(charter, options),
        ("end", f"the run ends after {format_count(_days(charter), 'day')}, on {expiry:%Y-%m-%d}", "--days"),
        *(
            ("corpus", f"{corpus.name}: share {100 * corpus.share:.3g}%, {times:,.1f} epochs", "DIR=SHARE")
            for corpus, times in zip(corpora, epochs(corpora, tokens), strict=True)
        ),
    ]
    licence = f"licence {model.licence}" if model.licence else "no licence in its card"
    verb = "adapt" if model.is_adapter else "continue"
    title = f"recipe to {verb} {model.origin} ({licence}):" if model.origin else "recipe to train from scratch:"
    width = max(len(value) for _, value, _ in rows)
    return [title, *(f"  {name:8} {value:{width}}  {option}" for name, value, option in rows)]


def plan_json(charter: Charter, options: RunOptions) -> dict[str, Any]:
    """The expected swarm, and the predicted days at which its rate begins and ends to decay, for `--json`."""
    daily = hyperparameters.tokens_per_s(charter, options) * DAY_S
    return {
        "peers": hyperparameters.peers_at_once(options),
        "tflops": options.tflops or hyperparameters.GPU_TFLOPS,
        "assumed": [name for name, value in (("peers", options.peers), ("tflops", options.tflops)) if value is None],
        "tokens_per_day": round(daily),
        "decay_day": (1 - DECAY_SHARE) * charter.lr_decay.tokens / daily,
        "decayed_day": charter.lr_decay.tokens / daily,
    }


def format_plan(charter: Charter, options: RunOptions) -> list[str]:
    """The same in words, with the text's repeats, and the remedy if the tokens do not fit the days."""
    planned, days, tokens = plan_json(charter, options), _days(charter), charter.lr_decay.tokens
    from_s, to_s = planned["decay_day"] * DAY_S, planned["decayed_day"] * DAY_S
    peers = options.peers or hyperparameters.USUAL_CLUSTERS * (planned["tflops"] >= hyperparameters.CLUSTER_TFLOPS)
    swarm = f"{format_count(peers, 'peer')} at once" if peers else hyperparameters.USUAL_SWARM
    assumed = " and ".join(f"--{name}" for name in planned["assumed"])
    said = [
        f"plan for {swarm}, at {planned['tflops']:g} TFLOP/s each"
        + (f" (assumed; give {assumed} for another swarm):" if assumed else ":"),
        f"  the rate begins to decay after about {format_duration(from_s)}, "
        f"and is at a hundredth after {format_duration(to_s)}",
    ]
    if round(planned["decayed_day"], 1) > days:
        said.append(f"  the run ends before that, after {format_count(days, 'day')}: lower --tokens, or raise --days")
    elif planned["decayed_day"] < (1 - DECAY_SHARE) * options.valid_days:
        said.append("  later rounds teach little: end the run then with `tapestry run finish`, or plan more tokens")
    if corpora := charter.data.corpora:
        repeats = zip(corpora, epochs(corpora, tokens), strict=True)
        said += [f"  by then, corpus {corpus.name} is read {times:,.2f} times" for corpus, times in repeats]
    else:
        each = tokens // (peers or hyperparameters.REFERENCE_PEERS)
        said.append(f"  by then, each peer reads {each:,} tokens, and repeats its own text if that is shorter")
    cpu_step_s = peer_step_seconds(charter, RunOptions(tflops=hyperparameters.CPU_TFLOPS))
    if options.tflops is None and not expected_swarm.has_gpu():
        step = f", and a CPU needs about {format_duration(cpu_step_s)} for a step" if cpu_step_s >= 1 else ""
        said.append(
            f"  this machine has no GPU{step}: if CPUs will train, found with --tflops {hyperparameters.CPU_TFLOPS:g}"
        )
    return said


def auxiliary_peers_json(charter: Charter) -> list[dict[str, int]]:
    """The auxiliary peers that a small and a large swarm need, for `--json`; unknown without `round_seconds`."""
    from swarm.reduce.cohorts import auxiliary_peers_needed  # numpy

    swarms = _SWARMS if charter.training.round_seconds else ()
    return [{"trainers": pcs, "needed": auxiliary_peers_needed(Run(charter), pcs)} for pcs in swarms]


def format_auxiliary_peers(charter: Charter) -> str:
    """The same in words."""
    if not charter.training.round_seconds:
        return "rounds take as long as the links need, so no number of auxiliary peers is required"
    needs = ", ".join(f"{row['needed']:,} for {row['trainers']:,} PCs" for row in auxiliary_peers_json(charter))
    return (
        f"auxiliary peers at 1 Gbit/s that the bytes need, this server included: {needs}; "
        "dialable PCs carry what is missing (docs/guides/networks.md, Servers)"
    )


def hyperparameter_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Dangers of the recipe, each with its remedy."""
    model, corpora, found = charter.model, charter.data.corpora, list[str]()
    if model.checkpoint_digest and not options.replays and not model.is_adapter:
        found.append(
            "without general text the model will forget what it knows: pack text like that of its pre-training, and "
            "give it with --replay DIR beside --corpus"
            if len(corpora) < 2
            else "one corpus should be like the model's pre-training text, or it loses what it knows: name that one "
            "with --replay"
        )
    found += [
        f"corpus {corpus.name} is repeated for {times:,.1f} epochs, and more than {MAX_EPOCHS} teach little: bring "
        "more text, or lower --tokens or its share"
        for corpus, times in zip(corpora, epochs(corpora, charter.lr_decay.tokens), strict=True)
        if round(times, 1) > MAX_EPOCHS
    ]
    if not model.checkpoint_digest and charter.lr_decay.tokens < TOKENS_PER_PARAMETER * model.parameters:
        found.append(
            f"a new model of this size needs about {TOKENS_PER_PARAMETER * model.parameters:,} tokens: "
            "bring more text, "
            "take a smaller --config, or continue an open model with --adopt"
        )
    safe = peak_learning_rate(model)
    if model.checkpoint_digest and charter.training.inner_lr > _DANGEROUS * safe:
        found.append(f"a rate of {charter.training.inner_lr:g} can wreck a pretrained model: take --inner-lr {safe:g}")
    if text_config(json.loads(model.config_json)).get("router_aux_loss_coef") and not charter.training.router_loss:
        found.append("the loss does not balance the experts: set output_router_logits in the model's config.json")
    if hyperparameters.is_for_clusters(model, options):
        return found + clusters.round_warnings(charter, options)
    found += small_pc_warnings(charter, options.gpu_gb)
    if charter.training.due != "seconds":
        return found
    round_s = charter.training.round_seconds
    if round_s < (link_s := link_round_seconds(charter, options.link_mbit)):
        found.append(
            f"links of {options.link_mbit:g} Mbit/s need rounds of {link_s:g} s, or newcomers get little of them: "
            "raise --round-seconds, or take a smaller model"
        )
    if round_s < peer_step_seconds(charter, options):
        found.append(f"{_peer(options)}'s step takes longer than a round: raise --round-seconds, or lower --batch-size")
    return found


def _round_rows(charter: Charter, options: RunOptions) -> list[tuple[str, str, str]]:
    training, step_s = charter.training, peer_step_seconds(charter, options)
    steps = format_count(training.inner_steps, "inner step")
    if training.due == "seconds":
        steps += " or more" + (f" in {training.fragments} rounds" if training.fragments > 1 else "")
        most = f"up to {format_count(int(training.round_seconds / step_s), 'step')} of {_peer(options)}"
        due = "round", f"{training.round_seconds:g} s: {most}", "--round-seconds"
    else:
        steps_s = training.round_steps * step_s
        lasting = format_duration(steps_s) if steps_s >= 1 else "under 1 s"
        due = "round", f"after everybody's steps: {lasting} on {_peer(options)}", "--inner-steps"
    link_s = hyperparameters.link_seconds(charter, options) / training.fragments
    outer = charter.outer
    rate, momentum = f"outer rate {outer.lr:g}", []
    if isinstance(outer, Nesterov) and outer.schedule == "adaptive":
        rate = f"outer rate 1 to {outer.lr:g}"
        momentum = [("momentum", f"0 to {outer.momentum:g} by peers and length; fades in the decay", "--tokens")]
    masked = "masked, in 16 bits; trainers wait for each round"
    plain = f"{charter.reduce.codec}; trainers {'wait for' if training.waits else 'go on during'} rounds"
    return [
        ("DiLoCo", f"{steps}, {rate}", "--inner-steps"),
        *momentum,
        due,
        ("updates", masked, "--secure")
        if hyperparameters.is_secure(charter, options)
        else ("updates", plain, "--codec"),
        ("link", f"{options.link_mbit:g} Mbit/s, busy for up to {link_s:,.1f} s a round", "--link-mbit"),
    ]


def _peer(options: RunOptions) -> str:
    return "a gaming GPU" if options.tflops is None else "an expected peer"


def _days(charter: Charter) -> int:
    return (charter.run.expires - charter.run.created) // DAY_S


def format_memory_modes(charter: Charter, gpu_gb: float) -> list[str]:
    """The memory modes down to the one that the smallest card takes."""
    found: list[str] = []
    for memory_mode, least in _least(charter).items():
        memory = f"{in_bytes(least.without_files_bytes)} of memory"
        is_heavy = wear.is_heavy(least, wear.least_round_s(charter, least))
        if is_heavy and least.without_files_bytes > 1.25 * least.memory_bytes:
            memory += f", or {in_bytes(least.memory_bytes)} with vectors in files"
        found.append(f"in {memory_mode} mode a PC needs {in_bytes(least.accelerator_bytes)} on its GPU, and {memory}")
        if least.accelerator_bytes <= gpu_gb * 1e9:
            break
    return found


def small_pc_warnings(charter: Charter, gpu_gb: float) -> list[str]:
    """Where the usual PC with the smallest card cannot train the run, or only at a cost to its disk."""
    memory_gb = usual_memory_gb(gpu_gb)
    pc = described(gpu_gb, memory_gb)
    needs, whose = pc.needs(charter), f"--gpu-gb {gpu_gb:g} and the usual {memory_gb} GB of memory"
    if pc.fit(charter) is Fit.TOO_SMALL:
        return [
            f"a PC needs {in_bytes(needs.accelerator_bytes)} on its GPU and {in_bytes(needs.memory_bytes)} of "
            f"memory, too much for {whose}: take a smaller model, or plan for larger machines"
        ]
    if wear.is_heavy(needs, round_s := wear.least_round_s(charter, needs)):
        return [f"with {whose}, {wear.wear(needs, round_s)}: `join` asks its owner; a smaller model needs no files"]
    return []


def format_small_server(charter: Charter) -> list[str]:
    """Nothing unless files halve the server's memory."""
    small = needs_of(charter, Choices(has_trainer=False, memory_bytes=_NO_ROOM))
    if 2 * small.memory_bytes > small.without_files_bytes:
        return []
    needs = f"{in_bytes(small.memory_bytes)} of memory and {in_bytes(small.disk_bytes)} of disk"
    return [f"a smaller server does with {needs}, since {wear.wear(small, wear.least_round_s(charter, small))}"]


def _least(charter: Charter) -> dict[MemoryMode, Needs]:
    memory_modes = () if charter.model.is_adapter else available_memory_modes(charter, Choices(on_accelerator=True))
    return {
        memory_mode: needs_of(charter, Choices(on_accelerator=True, memory_mode=memory_mode, memory_bytes=_NO_ROOM))
        for memory_mode in memory_modes
    }
