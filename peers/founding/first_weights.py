"""Makes the weights that a run begins from, fresh or adopted, and writes their facts into the draft of its charter."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from peers.data.chat import ChatTemplate, Conversation
from peers.data.chat.source import TEMPLATE_NAME, read_source, text_of
from peers.data.shards.manifest import TOKENIZER_FOLDER
from peers.data.tokenizer import put_tokenizer, tokenizer_digest_of
from peers.data.tokens import read_tokenizer
from peers.founding.options import RunOptions
from peers.founding.recipe import is_for_clusters
from peers.models import locate
from peers.models.files import GENERATION_NAME
from peers.models.lora.options import Lora
from peers.provenance.mark import require_shareable
from swarm.charter.manifest import Charter
from swarm.charter.model import SHARES_BIAS, text_config
from swarm.corpora.model_files import digest_over
from swarm.errors import ModelError, UsageError
from swarm.printable import printable, shell_word

if TYPE_CHECKING:
    from torch import Tensor

    from peers.models.model import Room, Say, State0

_ANY_LENGTH = 2**20
_TRIAL = Conversation(({"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}), (1,))


def given_template(model: Path, typed: Path) -> tuple[dict[str, bytes], str]:
    """Reads the template of a Jinja file, a model folder or a Hugging Face id, and tries it with the model's tokens.

    Returns files that replace the model's own, and the tokenizer's digest with them. Its folder is not changed.

    Raises:
        UsageError: there is no such template, or the model cannot use it.
        ModelError: a model cannot be fetched or read.
    """
    if typed.suffix == ".json":
        raise UsageError(f"--chat-template takes a Jinja file or a model: give the folder that holds {typed.name}")
    text = text_of(typed) if typed.is_file() else read_source(locate.resolve(typed, weights=False).folder).template
    if not text.strip():
        raise UsageError(f"--chat-template: {typed} has no chat template: give a Jinja file, or a model that has one")
    tokenizer = locate.resolve(model, weights=False).folder
    with TemporaryDirectory() as name:
        folder = Path(name)
        put_tokenizer(tokenizer, folder)
        (folder / TEMPLATE_NAME).write_bytes(text.encode())
        try:
            template = ChatTemplate(folder)
            end = None if template.encode(_TRIAL, _ANY_LENGTH) is None else template.end_of_turn()
        except ModelError as error:
            raise UsageError(f"--chat-template {typed}: {error}".replace(name, str(model))) from None
        if end is None:
            raise UsageError(
                f"--chat-template: {typed} ends an answer with no special token of {model}, so the model could never "
                "stop: give a template that writes {{ eos_token }} behind each answer"
            )
        files = {TEMPLATE_NAME: text.encode(), GENERATION_NAME: _stopping_at(end, tokenizer)}
        return files, tokenizer_digest_of(folder)


def _stopping_at(end: int, model: Path) -> bytes:
    """The model's generation settings with one more token that ends the text. Raises ModelError."""
    from peers.models.weights import generation_settings  # imports torch

    settings: Any = generation_settings(model)
    fields: dict[str, Any] = {} if settings is None else settings.to_diff_dict()
    named = fields.get("eos_token_id")
    ends = dict.fromkeys([*(named if isinstance(named, list) else [named]), end])
    return json.dumps(fields | {"eos_token_id": [token for token in ends if token is not None]}, indent=2).encode()


@dataclass(frozen=True)
class FirstWeights:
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

    def try_with(self, charter: Charter) -> None:
        """Tries a training step as a peer will make it. Raises ModelError."""
        from peers.models.dry_run import try_model, try_step  # imports torch

        if self.adapted is None:
            try_model(charter, self.base_N, self.files, self.adopted_LV)
        else:
            try_step(self.adapted, charter.training.sequence_length)


def first_weights(
    draft: Charter, options: RunOptions, lora: Lora | None, room: "Room", say: "Say"
) -> tuple[Charter, FirstWeights]:
    """Seeded weights for the draft's config, or those of a Hugging Face id, a model folder or a safetensors file.

    Raises:
        UsageError: there is no such model, or a corpus has other tokens.
        ModelError: the model cannot be made, fetched or read.
        LineageError: the model is a member's own.
    """
    typed, corpora, chat_template = options.adopt, options.corpus, options.chat_template
    if chat_template is not None and (typed is None or typed.is_file() or corpora):
        raise UsageError(
            "--chat-template needs a model's folder or id in --adopt, and no --corpus: for a corpus, save the template "
            "as chat_template.jinja beside the tokenizer, and pack the corpus with that"
        )
    # Only a cluster's job moves a router's bias. Other runs keep the schema that earlier releases can join.
    has_jobs = lora is None and (options.invites_members or is_for_clusters(draft.model, options))
    if typed is None:
        from peers.models.model import initial_state  # imports torch

        if has_jobs and _has_router_bias(config_json := draft.model.config_json):
            config_json = json.dumps(json.loads(config_json) | {SHARES_BIAS: True}, separators=(",", ":"))
            draft = replace(draft, model=replace(draft.model, config_json=config_json))
        state = initial_state(draft.model.config_json, options.seed, draft.outer, draft.reduce, room, say)
        tokenizer = corpora[0] / TOKENIZER_FOLDER if corpora else None
        return _with_loss(_with_state(draft, state), tokenizer), FirstWeights(state.base)
    if typed.is_file():
        return _from_file(draft, typed, room, say)
    # Before gigabytes are downloaded.
    if corpora and tokenizer_digest_of(locate.resolve(typed, weights=False).folder) != draft.model.tokenizer_digest:
        raise UsageError(
            f"the corpora have other tokens than {typed}: pack their text with "
            f"`tapestry corpus pack --tokenizer {shell_word(typed)}`"
        )
    given, tokenizer_digest = ({}, "") if chat_template is None else given_template(typed, chat_template)
    found = locate.resolve(typed)
    require_shareable(found.folder)

    from peers.models.checkpoint import adopt

    checkpoint = adopt(found.folder, draft.outer, draft.reduce, lora, room, say, shares_bias=has_jobs)
    files = checkpoint.files | given
    model = replace(
        draft.model,
        config_json=checkpoint.config_json,
        checkpoint_digest=checkpoint.digest,
        tokenizer_digest=tokenizer_digest or checkpoint.tokenizer_digest,
        files_digest=digest_over(files),
        origin=found.origin or printable(found.folder.resolve().name),
        licence=checkpoint.licence,
        dtype=checkpoint.dtype,
        adapter=checkpoint.adapter,
    )
    charter = _with_state(replace(draft, model=model), checkpoint.state)
    places = {} if lora is None else {model.adapter.frozen_digest: found.folder}
    start = FirstWeights(checkpoint.state.base, files, checkpoint.logits_LV, checkpoint.adapted, places)
    return _with_loss(charter, found.folder if model.tokenizer_digest else None), start


def _has_router_bias(config_json: str) -> bool:
    from peers.models.model import build  # imports torch
    from peers.models.outline import weightless
    from swarm.diloco.buffers import router_biases

    with weightless():
        return bool(router_biases(build(config_json)))


def _from_file(draft: Charter, path: Path, room: "Room", say: "Say") -> tuple[Charter, FirstWeights]:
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
    return _with_state(draft, state), FirstWeights(state.base, own.layout.files())


def _with_state(draft: Charter, state: "State0") -> Charter:
    model = replace(
        draft.model, parameters=state.parameters, schema_digest=state.schema_digest, state_digest=state.state_digest
    )
    return replace(draft, model=model)


def _with_loss(draft: Charter, tokenizer: Path | None) -> Charter:
    """Switches on BOS and the router's term only where they matter, so that older peers can join all other runs."""
    bos = None if tokenizer is None else read_tokenizer(tokenizer).bos
    is_routed = bool(text_config(json.loads(draft.model.config_json)).get("output_router_logits"))
    return replace(draft, training=replace(draft.training, bos=bos is not None, router_loss=is_routed))
