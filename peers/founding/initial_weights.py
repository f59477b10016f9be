"""Makes the weights that a run begins from, fresh or adopted, and writes their facts into the draft of its charter."""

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
from peers.founding.hyperparameters import is_for_clusters
from peers.founding.options import RunOptions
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

    from peers.models.model import InitialState, Room, Say


@dataclass(frozen=True)
class InitialWeights:
    """The content of a state 0 file."""

    base_N: np.ndarray
    """In the room that was given for it."""
    files: dict[str, bytes] = field(default_factory=dict[str, bytes])
    adopted_LV: "Tensor | None" = None
    """Logits of the adopted checkpoint, for `peers.models.dry_run`."""
    adapted: Any = None
    """The frozen model with its adapter, in an adapter run."""
    places: dict[str, Path] = field(default_factory=dict[str, Path])
    """The folder of its frozen weights by their digest, for the run's first node."""
    warnings: list[str] = field(default_factory=list[str])

    def try_with(self, charter: Charter) -> None:
        """Tries a training step as a peer will make it. Raises ModelError."""
        from peers.models.dry_run import try_model, try_step  # imports torch

        if self.adapted is None:
            try_model(charter, self.base_N, self.files, self.adopted_LV)
        else:
            try_step(self.adapted, charter.training.sequence_length)


def create_initial_weights(
    draft: Charter, options: RunOptions, lora: Lora | None, room: "Room", say: "Say"
) -> tuple[Charter, InitialWeights]:
    """Seeded weights for the draft's config, or those of a Hugging Face id, a model folder or a safetensors file.

    Raises:
        UsageError: there is no such model, or a corpus has other tokens.
        ModelError: the model cannot be made, fetched or read.
        LineageError: the model is a member's own.
    """
    typed, corpora, chat_template = options.adopt, options.corpus, options.chat_template
    if chat_template is not None and (typed is None or typed.is_file()):
        raise UsageError("--chat-template needs a model's folder or id in --adopt; a new model has its corpus's")
    # Only a cluster's job moves a router's bias. Other runs keep the schema that earlier releases can join.
    has_jobs = lora is None and (options.invites_members or is_for_clusters(draft.model, options))
    if typed is None:
        from peers.models.model import initial_state  # imports torch

        if has_jobs and _has_router_bias(config_json := draft.model.config_json):
            config_json = json.dumps(json.loads(config_json) | {SHARES_BIAS: True}, separators=(",", ":"))
            draft = replace(draft, model=replace(draft.model, config_json=config_json))
        state = initial_state(draft.model.config_json, options.seed, draft.outer, draft.reduce, room, say)
        tokenizer = corpora[0] / TOKENIZER_FOLDER if corpora else None
        return _with_loss(_with_state(draft, state), tokenizer), InitialWeights(state.base)
    if typed.is_file():
        return _from_file(draft, typed, room, say)
    with prepare_tokenizer(typed, chat_template) as tokenizer:  # before gigabytes are downloaded
        tokenizer_digest = tokenizer_digest_of(tokenizer)
        if corpora and tokenizer_digest != draft.model.tokenizer_digest:
            same = f" --chat-template {shell_word(chat_template)}" if chat_template else ""
            raise UsageError(
                f"the corpora have other tokens than {typed}, or another --chat-template: pack their text with "
                f"`tapestry corpus pack --tokenizer {shell_word(typed)}{same}`"
            )
        found = locate.resolve(typed)
        require_shareable(found.folder)

        from peers.models.checkpoint import adopt

        checkpoint = adopt(found.folder, draft.outer, draft.reduce, lora, room, say, shares_bias=has_jobs)
        files = dict(checkpoint.files)
        if chat_template:  # then `tokenizer` is a copy
            (tokenizer / GENERATION_NAME).write_bytes(files.get(GENERATION_NAME, b""))
            put_stop_tokens(tokenizer, checkpoint.config_json)
            files |= {name: (tokenizer / name).read_bytes() for name in (TEMPLATE_NAME, GENERATION_NAME)}
        head = None if lora is None else checkpoint.adapted.get_output_embeddings()
        warnings = list(checkpoint.warnings)
        if head is not None:
            warnings += end_token_warnings(tokenizer, head.weight, has_corpus=bool(corpora))
    model = replace(
        draft.model,
        config_json=checkpoint.config_json,
        checkpoint_digest=checkpoint.digest,
        tokenizer_digest=tokenizer_digest if chat_template else checkpoint.tokenizer_digest,
        files_digest=digest_over(files),
        origin=found.origin or printable(found.folder.resolve().name),
        licence=checkpoint.licence,
        dtype=checkpoint.dtype,
        adapter=checkpoint.adapter,
    )
    charter = _with_state(replace(draft, model=model), checkpoint.state)
    places = {} if lora is None else {model.adapter.frozen_digest: found.folder}
    start = InitialWeights(checkpoint.state.base, files, checkpoint.logits_LV, checkpoint.adapted, places, warnings)
    return _with_loss(charter, found.folder if model.tokenizer_digest else None), start


def _has_router_bias(config_json: str) -> bool:
    from peers.models.model import build  # imports torch
    from peers.models.outline import weightless
    from swarm.diloco.buffers import router_biases

    with weightless():
        return bool(router_biases(build(config_json)))


def _from_file(draft: Charter, path: Path, room: "Room", say: "Say") -> tuple[Charter, InitialWeights]:
    """Without statistics and masks, the preset decides whether tensors are named: `charter new` exports one vector."""
    from peers.models.model import state_of  # imports torch
    from peers.models.state_dict import read_state_dict

    require_shareable(path)
    own = read_state_dict(path)
    if own.layout.statistics or any(each.is_floating_point() for each in own.layout.constants.values()):
        if draft.training.mode == "gradient":
            raise UsageError(f"{path} has buffers, which have no gradients: take mode diloco, or leave them out")
        draft = replace(draft, model=own.named_in(draft.model))
    state = state_of(own.vector, draft.outer, draft.reduce, room, say)
    return _with_state(draft, state), InitialWeights(state.base, own.layout.files())


def _with_state(draft: Charter, state: "InitialState") -> Charter:
    model = replace(
        draft.model, parameters=state.parameters, schema_digest=state.schema_digest, state_digest=state.state_digest
    )
    return replace(draft, model=model)


def _with_loss(draft: Charter, tokenizer: Path | None) -> Charter:
    """Switches on BOS and the router's term only where they matter, so that older peers can join all other runs."""
    bos = None if tokenizer is None else read_tokenizer(tokenizer).bos
    is_routed = bool(text_config(json.loads(draft.model.config_json)).get("output_router_logits"))
    return replace(draft, training=replace(draft.training, bos=bos is not None, router_loss=is_routed))
