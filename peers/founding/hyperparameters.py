"""Chooses a new run's training recipe from the model's size, its origin and the expected swarm. Pure.

The values are anchored at a billion parameters, and scaled by powers of the size.
"""

import json
import math
from collections.abc import Sequence
from typing import Literal

from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.machine.accelerator import CPU_TFLOPS as CPU_TFLOPS
from peers.machine.accelerator import GPU_TFLOPS
from swarm.charter.manifest import WARM_UP_SHARE, AdamW, Charter, Corpus, RateDecay, Recipe, SecureSum, Training
from swarm.charter.model import Model, context_of, text_config
from swarm.charter.rules import MAX_BATCH_SEQUENCES, MAX_INNER_STEPS, MAX_RUN_TOKENS
from swarm.charter.sizes import part_bytes, result_bytes

REFERENCE_PEERS = 8
"""The swarm that batches are chosen for. The schedule follows tokens, so it suits any other size."""
MAX_EPOCHS = 4
"""Further repetition of a text teaches little."""
TINY_MODEL_PARAMETERS = 5_000_000
"""Models with fewer parameters are for trying things out on a CPU."""
_ANCHOR = 1e9
CLUSTER_TFLOPS, USUAL_CLUSTERS = 1000.0, 3
"""A peer of this speed or more is planned as a cluster. Without `--peers`, a run has so many of them."""
_NODE_NS, _SENT_NS, _SECURE_FACTOR = 12.0, 24.0, 1.35
"""A node's CPU time for a parameter of a round, and for one that another peer owns, on a 2 GHz Xeon. Fitted to
`tapestry bench allreduce`, and to `tests.lab.cluster.nodes` with 300 M parameters."""
NODE_CORES, _NODE_SPEED_UP = 8, 4.0
"""Plans assume that a node has so many cores, and keeps half of them busy."""
_CLUSTER_STEP_S, _MAX_CLUSTER_STEP_TOKENS = 15.0, 2**22
"""So long a step gives each GPU several sequences of a 70 B model."""
MIN_ROUND_S = 1.0
MIN_STEP_S = 0.05
"""The step of a tiny model takes so long on any device, because its overhead outweighs its arithmetic."""
USUAL_SWARM, _USUAL_PEERS = f"{REFERENCE_PEERS} PCs for 8 hours a day", REFERENCE_PEERS / 3
"""Assumed without `--peers`: in words, and as machines that train at once."""
SPARE_SHARE = 0.15
"""Of a plan's time. In `tapestry bench home`, downloads and outages delay its end by 2 to 13 %."""
DAY_S = 86_400
_CPU_STEP_S, _MIN_LENGTH = 5.0, 128
"""A CPU's step is cut to this time, since Ctrl+C and every round wait for a whole step."""
_MASKED_BITS = 32
"""A parameter under secure sums: 16 bits of the update, and 16 of the sum."""
TOKENS_PER_PARAMETER = 20
"""With fewer, a smaller model would learn more from the same computing."""
_EPOCHS_PRETRAINED = 2
_MIN_STEPS = 500
"""A run with few tokens gets smaller batches, so that it has so many steps."""
_WARM_UP, _WARM_UP_PRETRAINED = 500, 100
"""Steps of each of `REFERENCE_PEERS`; and of all peers together for an adopted model, which friends may train one at a time."""
_INNER_STEPS = 30
_MAX_RATES = {"adamw": 2e-3, "muon": 7e-3}
"""The best rates of the smallest models (`tapestry bench scaling`)."""
_ADAPTER_RATE, _MAX_ADAPTER_RATE = 3.4e-4, 1e-3
"""That makes 2e-4 at eight billion parameters, as in QLoRA (arXiv 2305.14314)."""
_ADAPTER_STEP_TOKENS = 2**13
"""Some dozen conversations. Instruction data is small, and larger batches would leave few steps."""
_MAX_STEP_TOKENS = 2**16
"""With home links, a round then holds over seven steps of a gaming GPU at any model size. Slower machines make one."""


def peak_learning_rate(model: Model, optimizer: str = "adamw") -> float:
    """The inner optimizer's peak rate."""
    if model.is_adapter:  # it needs about ten times the rate of the weights below it
        rate, most = _ADAPTER_RATE, _MAX_ADAPTER_RATE
    else:  # a pretrained model forgets at the rates that a fresh one needs
        rate, most = (3e-5, 3e-5) if model.checkpoint_digest else (7e-4, _MAX_RATES[optimizer])
    return round_to_two_digits(min(most, rate * (_ANCHOR / model.all_parameters) ** 0.25))


def round_to_two_digits(number: float) -> float:
    """Scaling laws and predicted times are not good for more than two digits."""
    return float(f"{number:.2g}")


def usual_sequence_length(parameters: int) -> int:
    """Tokens of a sequence, where the model allows so many."""
    return Training().sequence_length if parameters < TINY_MODEL_PARAMETERS else 1024 if parameters < 1e8 else 2048


def with_hyperparameters(charter: Charter, options: RunOptions) -> Charter:
    """The draft of a charter whose model is known, with rate, warm-up, context, batch, inner steps and decay."""
    parameters, is_pretrained = charter.model.all_parameters, bool(charter.model.checkpoint_digest)
    length = options.sequence_length or _usual_length(charter.model)
    cpu_tokens = _CPU_STEP_S / peer_seconds(charter.model, 1, options) if is_for_cpus(options) else None
    if cpu_tokens and not options.sequence_length:
        length = min(length, max(_MIN_LENGTH, _power_of_two(cpu_tokens / 2)))
    tokens = options.tokens or _planned_tokens(charter, options)
    if parameters < TINY_MODEL_PARAMETERS:
        batch_size, inner_steps = Training().batch_size, Training().inner_steps
        warmup_steps = inner_steps // 5
    else:
        step_tokens = (2**19 if is_pretrained else 2**21) / REFERENCE_PEERS * math.sqrt(min(1.0, parameters / _ANCHOR))
        most_tokens = _ADAPTER_STEP_TOKENS if charter.model.is_adapter else _MAX_STEP_TOKENS
        if is_for_clusters(charter.model, options):
            step_tokens = 2**21 / REFERENCE_PEERS * math.sqrt(parameters / _ANCHOR)
            most_tokens = min(_MAX_CLUSTER_STEP_TOKENS, _CLUSTER_STEP_S / peer_seconds(charter.model, 1, options))
        sequences = min(step_tokens, most_tokens, tokens / (REFERENCE_PEERS * _MIN_STEPS)) / length
        batch_size = min(MAX_BATCH_SEQUENCES, 2 ** max(0, round(math.log2(sequences))))
        inner_steps = _INNER_STEPS
        warmup_steps = _WARM_UP_PRETRAINED if is_pretrained else REFERENCE_PEERS * _WARM_UP
    if cpu_tokens:
        batch_size = min(batch_size, _power_of_two(cpu_tokens / length))
    batch_size = options.batch_size or batch_size
    warmup_steps = warmup_steps if options.warmup_steps is None else options.warmup_steps
    warmup_steps = min(warmup_steps, int(WARM_UP_SHARE * tokens / (batch_size * length)))
    rate = peak_learning_rate(charter.model, charter.training.recipe.optimizer)
    training = replace(
        charter.training,
        sequence_length=length,
        batch_size=batch_size,
        inner_steps=options.inner_steps or inner_steps,
        inner_lr=rate if options.inner_lr is None else options.inner_lr,
        recipe=replace(charter.training.recipe, warmup_steps=warmup_steps),
    )
    charter = replace(charter, training=training)
    if options.is_secure and not options.tokens:  # its trainers wait for the links
        tokens = max(1, min(tokens, int(tokens_per_s(charter, options) * (charter.run.expires - charter.run.created))))
    return replace(charter, lr_decay=RateDecay(tokens=tokens))


def with_spare_days(charter: Charter, options: RunOptions) -> Charter:
    """A charter that outlasts the plan for a named swarm. Without one, or with typed tokens, the days stay as typed."""
    if options.tokens or not (options.peers or options.tflops):
        return charter
    planned_days = min(options.valid_days, charter.lr_decay.tokens / tokens_per_s(charter, options) / DAY_S)
    days = max(options.valid_days, math.ceil(round((1 + SPARE_SHARE) * planned_days, 2)))
    return replace(charter, run=replace(charter.run, expires=charter.run.created + days * DAY_S))


def with_safe_rate(charter: Charter, options: RunOptions) -> Charter:
    """The draft of a charter with the rate and the warm-up of a pretrained model, unless its founder has set a rate."""
    training, rate, rounds = charter.training, peak_learning_rate(charter.model), options.rounds
    if (options.outer_lr if training.mode == "gradient" else options.inner_lr) is not None:
        return charter
    if training.mode == "gradient":  # the outer optimizer is the only one
        return replace(charter, outer=replace(charter.outer, lr=rate)) if isinstance(charter.outer, AdamW) else charter
    most = int(WARM_UP_SHARE * rounds * training.inner_steps) if rounds else _WARM_UP_PRETRAINED
    recipe = replace(training.recipe, warmup_steps=min(_WARM_UP_PRETRAINED, most))
    return replace(charter, training=replace(training, inner_lr=rate, recipe=recipe))


def with_adapter_batch(charter: Charter, options: RunOptions) -> Charter:
    """The draft of an adapter run with the recipe's context and batch, and nothing else of the recipe."""
    length = options.sequence_length or _usual_length(charter.model)
    is_toy = charter.model.all_parameters < TINY_MODEL_PARAMETERS
    sequences = Training().batch_size if is_toy else min(MAX_BATCH_SEQUENCES, max(1, _ADAPTER_STEP_TOKENS // length))
    training = replace(charter.training, sequence_length=length, batch_size=options.batch_size or sequences)
    return replace(charter, training=training)


def gpu_seconds(parameters: int, tokens: float) -> float:
    """A gaming GPU's time for so many tokens, at six operations for each parameter and token."""
    return 6 * parameters * tokens / (GPU_TFLOPS * 1e12)


def step_seconds(charter: Charter) -> float:
    """A gaming GPU's time for one inner step."""
    return gpu_seconds(charter.model.all_parameters, charter.training.batch_size * charter.training.sequence_length)


def is_for_cpus(options: RunOptions) -> bool:
    return (options.tflops or GPU_TFLOPS) < 1


def is_for_clusters(model: Model, options: RunOptions) -> bool:
    """An adapter is small at any speed, and keeps its usual rounds."""
    return (options.tflops or 0) >= CLUSTER_TFLOPS and not model.is_adapter


def active_parameters(model: Model) -> int:
    """The parameters that compute one token: without the experts that it skips, as far as the config tells."""
    config = text_config(json.loads(model.config_json or "{}"))

    def size(*names: str) -> int:
        return next((value for value in map(config.get, names) if isinstance(value, int) and value > 0), 0)

    chosen, experts = size("num_experts_per_tok"), size("num_experts", "num_local_experts", "n_routed_experts")
    layers = size("num_hidden_layers") - size("first_k_dense_replace")
    layers //= size("decoder_sparse_step", "interleave_moe_layer_step") or 1
    skipped = layers * (experts - chosen) * 3 * size("hidden_size") * size("moe_intermediate_size", "intermediate_size")
    return model.all_parameters - (skipped if chosen and 0 < skipped < model.all_parameters else 0)


def peer_seconds(model: Model, tokens: float, options: RunOptions) -> float:
    """An expected peer's time for so many tokens. Clusters state their speed by the active parameters."""
    parameters = active_parameters(model) if is_for_clusters(model, options) else model.all_parameters
    return gpu_seconds(parameters, tokens) * (GPU_TFLOPS / (options.tflops or GPU_TFLOPS))


def peer_step_seconds(charter: Charter, options: RunOptions) -> float:
    training = charter.training
    return peer_seconds(charter.model, training.batch_size * training.sequence_length, options)


def peers_at_once(options: RunOptions) -> float:
    return options.peers or (USUAL_CLUSTERS if (options.tflops or 0) >= CLUSTER_TFLOPS else _USUAL_PEERS)


def link_seconds(charter: Charter, options: RunOptions) -> float:
    """A link's time for the updates and results of all fragments."""
    plain_bits = 8 * (part_bytes(charter.reduce) + result_bytes(charter.reduce))
    bits = _MASKED_BITS if is_secure(charter, options) else plain_bits
    return bits * charter.model.parameters / (options.link_mbit * 1e6)


def node_cpu_seconds(charter: Charter, options: RunOptions) -> float:
    """A node's CPU time for the same."""
    each_ns = _NODE_NS + _SENT_NS * (1 - 1 / max(2, options.peers or USUAL_CLUSTERS))
    return 1e-9 * each_ns * (_SECURE_FACTOR if is_secure(charter, options) else 1) * charter.model.parameters


def node_seconds(charter: Charter, options: RunOptions) -> float:
    return node_cpu_seconds(charter, options) / _NODE_SPEED_UP


def waiting_seconds(charter: Charter, options: RunOptions) -> float:
    """The time that trainers wait for the rounds of all fragments. PCs wait noticeably only for secure sums."""
    if is_for_clusters(charter.model, options):
        waits = options.is_secure or charter.training.waits
        return waits * max(link_seconds(charter, options), node_seconds(charter, options))
    return is_secure(charter, options) * link_seconds(charter, options)


def is_secure(charter: Charter, options: RunOptions) -> bool:
    return options.is_secure or isinstance(charter.aggregation, SecureSum)


def tokens_per_s(charter: Charter, options: RunOptions) -> float:
    """The pace of the expected swarm."""
    training = charter.training
    step_s = peer_step_seconds(charter, options) + waiting_seconds(charter, options) / training.inner_steps
    return peers_at_once(options) * training.batch_size * training.sequence_length / step_s


def possible_tokens(charter: Charter, options: RunOptions) -> float:
    """The tokens of the expected swarm until the charter expires, if no trainer waits."""
    run_s = charter.run.expires - charter.run.created
    return peers_at_once(options) * run_s / peer_seconds(charter.model, 1, options)


def epochs(corpora: Sequence[Corpus], tokens: int) -> list[float]:
    """How often a run of so many tokens reads each corpus."""
    return [tokens * corpus.share / corpus.tokens for corpus in corpora]


def _power_of_two(most: float) -> int:
    return 2 ** max(0, math.floor(math.log2(most)))


def _usual_length(model: Model) -> int:
    usual = usual_sequence_length(model.all_parameters)
    return min(usual, context_of(json.loads(model.config_json or "{}")) or usual)


def _planned_tokens(charter: Charter, options: RunOptions) -> int:
    """As many tokens as the text is good for, if the swarm can train on them before the charter expires."""
    parameters = charter.model.all_parameters
    tokens = possible_tokens(charter, options)
    if corpora := charter.data.corpora[: -1 if options.replays else None]:
        main = max(corpora, key=lambda corpus: corpus.share)
        of_text = (_EPOCHS_PRETRAINED if charter.model.checkpoint_digest else MAX_EPOCHS) * main.tokens / main.share
        is_toy = (
            parameters < TINY_MODEL_PARAMETERS and not charter.model.checkpoint_digest
        )  # its few pages would end it within seconds
        tokens = min(tokens, max(of_text, TOKENS_PER_PARAMETER * parameters if is_toy else 0))
    elif charter.model.is_adapter:  # the members' text is unknown, but an adapter holds only so much
        tokens = min(tokens, TOKENS_PER_PARAMETER * charter.model.parameters)
    return max(1, min(MAX_RUN_TOKENS, int(tokens)))


def usual_optimizer_settings(
    mode: Literal["diloco", "gradient"], optimizer: Literal["adamw", "muon"], inner_steps: int, rounds: int | None
) -> Recipe:
    """Settings that work well for language models. Mode `gradient` has no inner optimizer, and so no recipe.

    Args:
        inner_steps: in a round.
        rounds: planned for the run; None if unknown.
    """
    if mode == "gradient":
        return Recipe(optimizer=optimizer)
    # A fifth of the first round, since more would hurt short runs; or a hundredth of the run if that is longer.
    warmup_steps = min(MAX_INNER_STEPS, max(inner_steps // 5, inner_steps * (rounds or 0) // 100))
    return Recipe(optimizer=optimizer, beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=warmup_steps)


def usual_decay(rounds: int | None) -> RateDecay:
    """Over the last fifth of the rounds, at least over one."""
    if rounds is None:
        return RateDecay()
    falling = max(1, rounds // 5)
    return RateDecay(from_round=rounds - falling + 1, rounds=falling)
