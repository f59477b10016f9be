"""Chooses the model of a run whose founder names none: the largest Qwen 3 that a gaming PC holds with ease.

That PC has a GPU of `--gpu-gb`, and gives 5/8 of the main memory that is usual beside such a card. The whole model must
fit on the GPU, either in float32 or in the more compact memory mode "lean", and the node's vectors must fit in memory.
The links play no part, since they decide only the length of rounds.

The `planned_*` functions build the charters that `tapestry found` would write, so that tools can predict their needs.
"""

import json
from dataclasses import dataclass
from functools import cache
from typing import Literal

import msgspec

from peers.founding.hyperparameters import TOKENS_PER_PARAMETER, usual_sequence_length
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.founding.throughput import REFERENCE_PEERS, is_for_cpus, possible_tokens
from peers.machine.comparison import Fit
from peers.machine.fit import hypothetical_peer
from swarm.charter.manifest import Charter, Founders, Genesis, RunTable
from swarm.charter.model import Model, text_config
from swarm.charter.rules import MAX_PARAMETERS
from swarm.errors import ModelError
from swarm.identity.peer_id import PeerId
from swarm.storage.placement import IN_MEMORY

Optimizer = Literal["adamw", "muon"]

_USUAL_MEMORY_GB = {0: 16, 12: 32, 16: 64}
"""Maps the minimum GB of a gaming PC's card to the usual GB of its main memory."""
_MIN_PARAMETERS_FOR_LEAN = 10**8
"""Smaller models are for trials on a CPU, where float32 is faster than the lean memory mode."""
_ASSUMED_PEERS = 8
"""The size of the swarm in predictions. In a larger run, a peer sends hardly more."""
PLANNED_SEQUENCE_LENGTH = 2048
"""The sequence length of planned runs."""
_PLANNED_RUN_S = 90 * 86_400
_HEAD_WIDTH = 64
_LLAMA_2_VOCABULARY = 32_000
_WIDTHS = range(128, 16_384, 32)
_MAX_LAYERS = 1000
"""Ten times those of the deepest open models. transformers would take minutes to build many more."""


@dataclass(frozen=True)
class Llama:
    """The sizes of a Llama with tied embeddings."""

    width: int
    inner_width: int
    layers: int

    def parameters(self, vocabulary: int) -> int:
        """Return the number of parameters for a vocabulary of this size."""
        feed_forward = 3 * self.width * self.inner_width
        norms = 2 * self.width
        layer = self._attention_parameters() + feed_forward + norms
        return vocabulary * self.width + self.layers * layer + self.width

    def config(self, sequence_length: int) -> dict[str, object]:
        """Return a config for transformers, with a token for each byte."""
        heads = self.width // _HEAD_WIDTH
        return {
            "model_type": "llama",
            "vocab_size": 256,
            "hidden_size": self.width,
            "intermediate_size": self.inner_width,
            "num_hidden_layers": self.layers,
            "num_attention_heads": heads,
            "num_key_value_heads": heads,
            "max_position_embeddings": sequence_length,
            "tie_word_embeddings": True,
            "bos_token_id": None,
            "eos_token_id": None,
            "pad_token_id": None,
        }

    def _attention_parameters(self) -> int:
        return 4 * self.width**2


class Qwen3(Llama):
    """A Llama with QK-norm, in which two heads share their keys and values.

    QK-norm bounds the attention's logits, whose growth is a common cause of divergence. Grouped keys halve the memory
    that generating text takes for each token. At the smallest size, four simulated peers also ended with 2 % less
    loss than with a plain Llama.
    """

    def config(self, sequence_length: int) -> dict[str, object]:
        return super().config(sequence_length) | {
            "model_type": "qwen3",
            "head_dim": _HEAD_WIDTH,
            "num_key_value_heads": self.width // _HEAD_WIDTH // 2,
            # If the run's tokenizer names no class, transformers would otherwise replace its rules with Qwen's.
            "tokenizer_class": "PreTrainedTokenizerFast",
        }

    def _attention_parameters(self) -> int:
        projections = 3 * self.width**2  # those of keys and values are half as wide
        return projections + 2 * _HEAD_WIDTH


SHAPES = (
    Qwen3(3072, 9216, 28),
    Qwen3(2048, 6144, 32),
    Qwen3(2048, 6144, 20),
    Qwen3(1536, 4608, 24),
    Qwen3(1280, 3840, 24),
    Qwen3(1024, 3072, 24),
    Qwen3(1024, 3072, 20),
    Qwen3(1024, 3072, 16),
    Qwen3(768, 2304, 12),
    Qwen3(640, 1920, 12),
    Qwen3(512, 1536, 12),
    Qwen3(512, 1536, 8),
    Qwen3(384, 1152, 8),
    Qwen3(256, 768, 6),
    Qwen3(128, 384, 3),
)
"""The candidates for the default model, the largest first."""


def with_default_model(charter: Charter, options: RunOptions) -> Charter:
    """Return the unfinished charter with the largest shape that fits, or else the smallest. Its vocabulary is kept."""
    placeholder = json.loads(charter.model.config_json)
    token_settings = {name: placeholder[name] for name in ("vocab_size", "bos_token_id", "eos_token_id")}

    drafts: list[Charter] = []
    for shape in SHAPES:
        parameters = shape.parameters(token_settings["vocab_size"])
        config = shape.config(options.sequence_length or usual_sequence_length(parameters)) | token_settings
        model = msgspec.structs.replace(charter.model, config_json=json.dumps(config), parameters=parameters)
        drafts.append(msgspec.structs.replace(charter, model=model))

    if is_for_cpus(options):  # CPUs run out of time before they run out of memory.
        trainable = [draft for draft in drafts if _can_train_in_time(draft, options)]
        drafts = trainable or drafts[-1:]

    pc = hypothetical_peer(options.gpu_gb, usual_memory_gb(options.gpu_gb) * 5 / 8)
    for draft in drafts:
        run = with_home_link_settings(draft, options)
        setups = [pc.with_memory_mode("float32")]
        if options.allows_lean and run.model.parameters >= _MIN_PARAMETERS_FOR_LEAN:
            setups.append(pc.with_memory_mode("lean"))
        if any(setup.fit(run) is Fit.GOOD and setup.needs(run).placement == IN_MEMORY for setup in setups):
            return draft
    return drafts[-1]


def _can_train_in_time(draft: Charter, options: RunOptions) -> bool:
    return possible_tokens(draft, options) >= TOKENS_PER_PARAMETER * draft.model.parameters


def with_assumed_peers(charter: Charter) -> Charter:
    """Return the charter as if several peers took part, for predictions about a run that has none yet."""
    genesis = msgspec.structs.replace(charter.genesis, peers=charter.genesis.peers[:1] * _ASSUMED_PEERS, members=())
    return msgspec.structs.replace(charter, genesis=genesis)


def usual_memory_gb(gpu_gb: float) -> int:
    """Return the main memory that a gaming PC with this card usually has."""
    return max(memory_gb for min_gpu_gb, memory_gb in _USUAL_MEMORY_GB.items() if gpu_gb >= min_gpu_gb)


def planned_run(config_json: str, parameters: int, optimizer: Optimizer = "adamw") -> Charter:
    """Return the charter that `tapestry found` would write for `REFERENCE_PEERS` peers on home links.

    It is only for predictions, and has no weights and no keys.
    """
    draft = Charter(
        run=RunTable(name="planned", created=0, expires=_PLANNED_RUN_S),
        model=Model(config_json=config_json, parameters=parameters, schema_digest="0" * 64, state_digest="0" * 64),
        regions=(),
        members=(),
        founders=Founders(keys=(), threshold=1),
        genesis=Genesis(peers=(PeerId(""),) * REFERENCE_PEERS),
    )
    return with_home_link_settings(
        draft, RunOptions(sequence_length=PLANNED_SEQUENCE_LENGTH, inner_optimizer=optimizer)
    )


def planned_run_for_config(config_json: str, optimizer: Optimizer) -> Charter:
    """Return `planned_run` for a config, with its parameters as transformers counts them. This imports torch.

    Raises:
        ModelError: No model can be built from the config, or it is too large.
    """
    fields = json.loads(config_json)
    layers = text_config(fields).get("num_hidden_layers") if isinstance(fields, dict) else None
    if isinstance(layers, int) and not 0 < layers <= _MAX_LAYERS:
        raise ModelError(f"the config has num_hidden_layers {layers}: give 1 to {_MAX_LAYERS:,}")

    import torch

    from peers.models.model import build

    with torch.device("meta"):
        model = build(config_json)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    if not 0 < parameters <= MAX_PARAMETERS:
        raise ModelError(f"the config makes {parameters:,} parameters, and a run has 1 to {MAX_PARAMETERS:,}")
    # A file may leave out the sizes that are its class's defaults.
    return planned_run(model.config.to_json_string(use_diff=False), parameters, optimizer)


@cache
def planned_llama_runs(optimizer: Optimizer = "adamw") -> tuple[Charter, ...]:
    """Return planned runs of all sizes, the smallest first, with the proportions and the vocabulary of Llama 2."""
    runs: list[Charter] = []
    for width in _WIDTHS:
        # Llama 2 7B has a width of 4,096, an inner width of 11,008 (43/16 of that), and 32 layers.
        shape = Llama(width, inner_width=width * 43 // 16, layers=round(width / 128))
        config = shape.config(PLANNED_SEQUENCE_LENGTH) | {
            "vocab_size": _LLAMA_2_VOCABULARY,
            "tie_word_embeddings": False,
        }
        output_layer = _LLAMA_2_VOCABULARY * width  # `Llama` assumes that it is tied to the embeddings.
        runs.append(planned_run(json.dumps(config), shape.parameters(_LLAMA_2_VOCABULARY) + output_layer, optimizer))
    return tuple(runs)
