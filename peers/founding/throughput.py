"""Predicts how fast a new run will train: the time that its steps, its links and its nodes take.

`tapestry found` plans a run's tokens and rounds with these predictions. `options` holds what the founder typed, such as
the number of peers and their speed, and whatever is missing there is assumed to be a few gaming PCs. Peers of
`CLUSTER_TFLOPS` or more are planned as *clusters*.

`model.parameters` counts the parameters that are trained and sent. `model.all_parameters` adds the frozen ones under a
LoRA adapter, which cost compute but no traffic. Nothing here does I/O.
"""

import json
from functools import partial

from peers.founding.options import RunOptions
from peers.machine.accelerator import GPU_TFLOPS
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.model import Model, text_config
from swarm.charter.sizes import CHECKED_SHARE, GROUP_MASKED_BYTES, result_bytes, update_bytes

# The expected swarm.
REFERENCE_PEERS = 8
"""The size of the swarm that batches are chosen for. The schedule counts tokens, so it suits any other size too."""
USUAL_SWARM = f"{REFERENCE_PEERS} PCs for 8 hours a day"
"""The swarm that is assumed without `--peers`."""
_USUAL_PEERS_AT_ONCE = REFERENCE_PEERS / 3
CLUSTER_TFLOPS = 1000.0
"""A peer of this speed or more is planned as a cluster."""
USUAL_CLUSTERS = 3
"""The number of clusters that is assumed without `--peers`."""

# A node's CPU time on a 2 GHz Xeon, fitted to `tapestry bench allreduce` and to `tests.lab.cluster.nodes` with 300 M
# parameters. Every parameter of a round has a base cost, and one that another peer owns must also be sent.
_NODE_NS_PER_PARAMETER = 12.0
_NODE_NS_PER_SENT_PARAMETER = 24.0
_SECURE_CPU_FACTOR = 1.35
NODE_CORES = 8
_NODE_SPEED_UP = 4.0
"""Plans assume that a node keeps half of its `NODE_CORES` busy."""

_MUON_TOKENS_PER_WIDTH = 3
"""Muon makes about 23 x width operations for each weight, and a token makes 6. Muon's products run a little faster."""
MIN_STEP_S = 0.05
"""The step of a tiny model takes this long on any device, because its overhead outweighs its arithmetic."""
SYNC_HEADROOM = 1.25
"""A margin on the time to average. Links and nodes also serve newcomers, and idle while a round forms or votes."""


def is_for_cpus(options: RunOptions) -> bool:
    """Return whether the expected peers are as slow as CPUs."""
    return (options.tflops or GPU_TFLOPS) < 1


def is_for_clusters(model: Model, options: RunOptions) -> bool:
    """Return whether the run is planned for clusters. An adapter is small at any speed, and keeps its usual rounds."""
    return _expects_cluster_speed(options) and not model.is_adapter


def _expects_cluster_speed(options: RunOptions) -> bool:
    return (options.tflops or 0) >= CLUSTER_TFLOPS


def is_secure(charter: Charter, options: RunOptions) -> bool:
    """Return whether the options ask for secure sums, or the charter already has them."""
    return options.is_secure or isinstance(charter.aggregation, SecureSum)


def peers_at_once(options: RunOptions) -> float:
    """Return how many peers are expected to train at the same time."""
    if options.peers:
        return options.peers
    return USUAL_CLUSTERS if _expects_cluster_speed(options) else _USUAL_PEERS_AT_ONCE


def gpu_seconds(parameters: int, tokens: float) -> float:
    """Return a gaming GPU's time for this many tokens, at six operations for each parameter and token."""
    return 6 * parameters * tokens / (GPU_TFLOPS * 1e12)


def step_seconds(charter: Charter) -> float:
    """Return a gaming GPU's time for one inner step."""
    return gpu_seconds(charter.model.all_parameters, charter.training.batch_size * charter.training.sequence_length)


def _config_size(model: Model, *names: str) -> int:
    """Return the first positive integer under these keys of the config, or 0. Architectures differ in their names."""
    config = text_config(json.loads(model.config_json or "{}"))
    for name in names:
        value = config.get(name)
        if isinstance(value, int) and value > 0:
            return value
    return 0


def optimizer_tokens(charter: Charter) -> float:
    """Return the number of tokens whose gradients take as long as one step of the inner optimizer.

    Only Muon's step counts, and only on whole matrices. AdamW's is short, and so is Muon's on an adapter's thin ones.
    """
    model = charter.model
    if charter.training.recipe.optimizer != "muon" or model.is_adapter:
        return 0.0
    width = _config_size(model, "hidden_size", "n_embd", "d_model")
    embedding_share = _config_size(model, "vocab_size") * width / model.all_parameters  # these are left to AdamW
    return _MUON_TOKENS_PER_WIDTH * width * max(0.0, 1 - embedding_share)


def active_parameters(model: Model) -> int:
    """Return the parameters that compute one token, leaving out the skipped experts as far as the config shows them."""
    size = partial(_config_size, model)
    active_experts = size("num_experts_per_tok")
    experts = size("num_experts", "num_local_experts", "n_routed_experts")
    expert_layers = size("num_hidden_layers") - size("first_k_dense_replace")
    expert_layers //= size("decoder_sparse_step", "interleave_moe_layer_step") or 1
    # An expert is a gated MLP, which has three matrices.
    parameters_per_expert = 3 * size("hidden_size") * size("moe_intermediate_size", "intermediate_size")

    skipped = expert_layers * (experts - active_experts) * parameters_per_expert
    if active_experts and 0 < skipped < model.all_parameters:
        return model.all_parameters - skipped
    return model.all_parameters


def peer_seconds(model: Model, tokens: float, options: RunOptions) -> float:
    """Return an expected peer's time for this many tokens. Clusters state their speed by the active parameters."""
    parameters = active_parameters(model) if is_for_clusters(model, options) else model.all_parameters
    return gpu_seconds(parameters, tokens) * (GPU_TFLOPS / (options.tflops or GPU_TFLOPS))


def peer_step_seconds(charter: Charter, options: RunOptions) -> float:
    """Return an expected peer's time for one inner step."""
    training = charter.training
    tokens: float = training.batch_size * training.sequence_length
    if is_for_cpus(options):  # a GPU's batches are so large that its stated speed covers the optimizer
        tokens += optimizer_tokens(charter)
    return peer_seconds(charter.model, tokens, options)


def planned_step_seconds(charter: Charter, options: RunOptions) -> float:
    """Return `peer_step_seconds`, but at least the overhead that every step has."""
    return max(MIN_STEP_S, peer_step_seconds(charter, options))


def link_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the time that a link needs to average the whole model once.

    A peer uploads its update, its share of the means to everybody, and the inputs of those that voters recompute.
    """
    # These are the sizes of one parameter. A preset plans its rounds before the draft has its secure sums back.
    will_be_masked = options.is_secure and not isinstance(charter.aggregation, SecureSum)
    part_bytes = GROUP_MASKED_BYTES if will_be_masked else update_bytes(charter)
    sent_bytes = part_bytes + result_bytes(charter.reduce)
    if charter.reduce.verified:
        sent_bytes += CHECKED_SHARE * part_bytes
    return 8 * sent_bytes * charter.model.parameters / (options.link_mbit * 1e6)


def node_cpu_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the CPU time that a node needs to average the whole model once."""
    # Each of n peers averages 1/n of the parameters itself, and sends the rest to the others.
    sent_share = 1 - 1 / max(2, options.peers or USUAL_CLUSTERS)
    ns_per_parameter = _NODE_NS_PER_PARAMETER + _NODE_NS_PER_SENT_PARAMETER * sent_share
    factor = _SECURE_CPU_FACTOR if is_secure(charter, options) else 1
    return 1e-9 * ns_per_parameter * factor * charter.model.parameters


def node_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the wall-clock time of `node_cpu_seconds` on a node with `NODE_CORES` cores."""
    return node_cpu_seconds(charter, options) / _NODE_SPEED_UP


def sync_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the time to average every parameter once, which the slower of link and node decides."""
    return max(link_seconds(charter, options), node_seconds(charter, options))


def waiting_seconds(charter: Charter, options: RunOptions) -> float:
    """Return how long trainers of equal speed wait in a *pass*, which is one round for each fragment."""
    training = charter.training
    if training.waits:
        return sync_seconds(charter, options)
    if training.round_seconds:
        return 0.0
    # A trainer that has made the steps of its next update waits for the round that is still under way.
    steps_s = training.inner_steps * planned_step_seconds(charter, options)
    return max(0.0, sync_seconds(charter, options) - steps_s)


def pass_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the duration of a pass."""
    training = charter.training
    step_s = planned_step_seconds(charter, options)
    if not training.round_seconds:
        return training.inner_steps * step_s + waiting_seconds(charter, options)

    needed_s = sync_seconds(charter, options)
    if training.waits:
        needed_s += training.fragments * step_s  # each round needs a step of its own
    return max(training.round_seconds * training.fragments, needed_s)


def waiting_share(charter: Charter, options: RunOptions) -> float:
    """Return the share of their time for which trainers of equal speed wait."""
    return waiting_seconds(charter, options) / pass_seconds(charter, options)


def tokens_per_s(charter: Charter, options: RunOptions) -> float:
    """Return the throughput of the expected swarm."""
    training = charter.training
    step_s = peer_step_seconds(charter, options) + waiting_seconds(charter, options) / training.inner_steps
    return peers_at_once(options) * training.batch_size * training.sequence_length / step_s


def possible_tokens(charter: Charter, options: RunOptions) -> float:
    """Return how many tokens the expected swarm can train on before the charter expires, if no trainer waits."""
    run_s = charter.run.expires - charter.run.created
    return peers_at_once(options) * run_s / peer_seconds(charter.model, 1, options)
