"""Creates the weights that a run begins from, and records their size and digests in the draft of its charter.

The weights are either seeded from a config, *adopted* from a pretrained language model, or read from a plain
safetensors file. The *draft* is the charter while it is still being filled in.

Shapes: N parameters; L positions of a trial sequence; V tokens in the vocabulary.
"""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from peers.data.chat.source import TEMPLATE_NAME
from peers.data.shards.manifest import TOKENIZER_FOLDER
from peers.data.tokenizer import tokenizer_digest_of
from peers.data.tokens import read_tokenizer
from peers.founding.options import RunOptions
from peers.founding.throughput import is_for_clusters
from peers.founding.turn_end import end_token_warnings, prepare_tokenizer
from peers.models import locate
from peers.models.files import GENERATION_NAME, put_stop_tokens
from peers.models.lora.options import Lora
from peers.provenance.mark import require_shareable
from swarm.charter.manifest import Charter
from swarm.charter.model import SHARES_BIAS, text_config
from swarm.corpora.model_files import digest_over
from swarm.errors import UsageError
from swarm.text.escaping import printable, shell_word

if TYPE_CHECKING:
    from torch import Tensor

    from peers.models.initial_state import AllocateBase, InitialState
    from peers.models.progress import Notify


@dataclass(frozen=True)
class InitialWeights:
    """The content of the file of initial weights, and what else was learnt while creating it."""

    base_N: np.ndarray
    """The weights as one vector, in the memory that the caller has provided."""
    files: dict[str, bytes] = field(default_factory=dict[str, bytes])
    """The model's small files, such as its tokenizer, by name."""
    adopted_LV: "Tensor | None" = None
    """Logits of the adopted checkpoint, for `peers.models.dry_run`."""
    adapted: Any = None
    """The frozen model with its adapter, in an adapter run."""
    locations: dict[str, Path] = field(default_factory=dict[str, Path])
    """The folder of an adapter's frozen weights by their digest, so that the run's first node finds them."""
    warnings: list[str] = field(default_factory=list[str])

    def try_training_step(self, charter: Charter) -> None:
        """Try a training step as a peer will make it, and raise a `ModelError` if it fails."""
        from peers.models.dry_run import try_model, try_step  # imports torch

        if self.adapted is None:
            try_model(charter, self.base_N, self.files, self.adopted_LV)
        else:
            try_step(self.adapted, charter.training.sequence_length)


def create_initial_weights(
    draft: Charter, options: RunOptions, lora: Lora | None, allocate: "AllocateBase", report: "Notify"
) -> tuple[Charter, InitialWeights]:
    """Return the draft with the model's facts, and the weights: seeded ones, or those that `--adopt` names.

    Args:
        allocate: Provides the memory for the vector of weights.
        report: Receives descriptions of the progress.

    Raises:
        UsageError: There is no such model, or a corpus has other tokens.
        ModelError: The model cannot be made, fetched or read.
        LineageError: The model is a member's own.
    """
    source = options.adopt
    if options.chat_template is not None and (source is None or source.is_file()):
        raise UsageError("--chat-template needs a model's folder or id in --adopt; a new model has its corpus's")

    # Some mixture-of-experts models balance their experts with a bias in the router, which only a cluster's job
    # updates. So it is shared only in runs that may have clusters, and others stay open to earlier releases.
    shares_bias = lora is None and (options.invites_members or is_for_clusters(draft.model, options))
    if source is None:
        return _from_config(draft, options, allocate, report, shares_bias=shares_bias)
    if source.is_file():
        return _from_file(draft, source, allocate, report)
    return _from_checkpoint(draft, options, source, lora, allocate, report, shares_bias=shares_bias)


def _from_config(
    draft: Charter, options: RunOptions, allocate: "AllocateBase", report: "Notify", *, shares_bias: bool
) -> tuple[Charter, InitialWeights]:
    """Create seeded weights for the draft's config."""
    from peers.models.initial_state import initial_state

    if shares_bias and _has_router_bias(draft.model.config_json):
        config = json.loads(draft.model.config_json) | {SHARES_BIAS: True}
        draft = replace(draft, model=replace(draft.model, config_json=json.dumps(config, separators=(",", ":"))))

    state = initial_state(draft.model.config_json, options.seed, draft.outer, draft.reduce, allocate, report)
    tokenizer = options.corpus[0] / TOKENIZER_FOLDER if options.corpus else None
    return _with_loss_settings(_with_state(draft, state), tokenizer), InitialWeights(state.base)


def _from_checkpoint(
    draft: Charter,
    options: RunOptions,
    source: Path,
    lora: Lora | None,
    allocate: "AllocateBase",
    report: "Notify",
    *,
    shares_bias: bool,
) -> tuple[Charter, InitialWeights]:
    """Adopt a language model from a Hugging Face id or a folder."""
    chat_template = options.chat_template
    # The tokenizer is checked first, before gigabytes of weights are downloaded.
    with prepare_tokenizer(source, chat_template) as tokenizer:
        tokenizer_digest = tokenizer_digest_of(tokenizer)
        if options.corpus and tokenizer_digest != draft.model.tokenizer_digest:
            template_option = f" --chat-template {shell_word(chat_template)}" if chat_template else ""
            raise UsageError(
                f"the corpora have other tokens than {source}, or another --chat-template: pack their text with "
                f"`tapestry corpus pack --tokenizer {shell_word(source)}{template_option}`"
            )
        location = locate.resolve(source)
        require_shareable(location.folder)

        from peers.models.checkpoint import adopt

        checkpoint = adopt(location.folder, draft.outer, draft.reduce, lora, allocate, report, shares_bias=shares_bias)
        files = dict(checkpoint.files)
        if chat_template:  # Then `tokenizer` is a temporary copy, which may be changed.
            (tokenizer / GENERATION_NAME).write_bytes(files.get(GENERATION_NAME, b""))
            put_stop_tokens(tokenizer, checkpoint.config_json)
            files |= {name: (tokenizer / name).read_bytes() for name in (TEMPLATE_NAME, GENERATION_NAME)}

        frozen_head = None if lora is None else checkpoint.adapted.get_output_embeddings()
        warnings = list(checkpoint.warnings)
        if frozen_head is not None:
            warnings += end_token_warnings(tokenizer, frozen_head.weight, has_corpus=bool(options.corpus))

    model = replace(
        draft.model,
        config_json=checkpoint.config_json,
        checkpoint_digest=checkpoint.digest,
        tokenizer_digest=tokenizer_digest if chat_template else checkpoint.tokenizer_digest,
        files_digest=digest_over(files),
        origin=location.origin or printable(location.folder.resolve().name),
        licence=checkpoint.licence,
        dtype=checkpoint.dtype,
        adapter=checkpoint.adapter,
    )
    charter = _with_state(replace(draft, model=model), checkpoint.state)
    weights = InitialWeights(
        base_N=checkpoint.state.base,
        files=files,
        adopted_LV=checkpoint.logits_LV,
        adapted=checkpoint.adapted,
        locations={} if lora is None else {model.adapter.frozen_digest: location.folder},
        warnings=warnings,
    )
    return _with_loss_settings(charter, location.folder if model.tokenizer_digest else None), weights


def _has_router_bias(config_json: str) -> bool:
    from peers.models.model import build  # imports torch
    from peers.models.outline import weightless
    from swarm.diloco.buffers import router_biases

    with weightless():
        return bool(router_biases(build(config_json)))


def _from_file(
    draft: Charter, path: Path, allocate: "AllocateBase", report: "Notify"
) -> tuple[Charter, InitialWeights]:
    """Read the weights of any model from a safetensors file.

    A file with buffers, such as running statistics or masks, always gets *named tensors*: the charter then identifies
    each tensor of the model. For other files the command decides later, and `charter new` treats them as one vector.
    """
    from peers.models.initial_state import initial_state_of_tensors
    from peers.models.state_dict import read_state_dict

    require_shareable(path)
    state_dict = read_state_dict(path)
    layout = state_dict.layout
    if layout.statistics or any(tensor.is_floating_point() for tensor in layout.constants.values()):
        if draft.training.mode == "gradient":
            raise UsageError(f"{path} has buffers, which have no gradients: use `tapestry found --mode gradient`")
        draft = replace(draft, model=state_dict.named_in(draft.model))

    state = initial_state_of_tensors(state_dict.vector, draft.outer, draft.reduce, allocate, report)
    return _with_state(draft, state), InitialWeights(state.base, layout.files())


def _with_state(draft: Charter, state: "InitialState") -> Charter:
    model = replace(
        draft.model, parameters=state.parameters, schema_digest=state.schema_digest, state_digest=state.state_digest
    )
    return replace(draft, model=model)


def _with_loss_settings(draft: Charter, tokenizer: Path | None) -> Charter:
    """Switch on BOS and the router's loss only where they matter, so that older peers can join all other runs."""
    has_bos = tokenizer is not None and read_tokenizer(tokenizer).bos is not None
    has_router_loss = bool(text_config(json.loads(draft.model.config_json)).get("output_router_logits"))
    return replace(draft, training=replace(draft.training, bos=has_bos, router_loss=has_router_loss))
