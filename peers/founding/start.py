"""Makes the weights that a run begins from, fresh or adopted, and writes their facts into the draft of its charter."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from peers.data.shards.manifest import TOKENIZER_FOLDER
from peers.data.tokenizer import tokenizer_digest_of
from peers.data.tokens import read_tokenizer
from peers.founding.chat_template import given_template
from peers.models import locate
from peers.models.lora.options import Lora
from peers.provenance.mark import require_shareable
from swarm.charter.manifest import Charter, Outer
from swarm.charter.model_config import text_config
from swarm.corpora.model_files import digest_over
from swarm.errors import UsageError
from swarm.printable import printable

if TYPE_CHECKING:
    from torch import Tensor

    from peers.models.model import Room, Say, State0


@dataclass(frozen=True)
class Start:
    """The content of a state 0 file."""

    base_N: np.ndarray
    """In the room that was given for it."""
    outer: Outer
    chunk_elements: int
    """The charter's state digest was computed for this outer step and these chunks."""
    files: dict[str, bytes] = field(default_factory=dict[str, bytes])
    adopted_LV: "Tensor | None" = None
    """Logits of the adopted checkpoint, for `peers.models.dry_run`."""
    adapted: Any = None
    """The frozen model with its adapter, in an adapter run."""
    frozen: Path | None = None
    """The folder of its frozen weights."""

    def places(self, charter: Charter) -> dict[str, Path]:
        """The folder of the frozen weights by their digest, for the run's first node."""
        return {} if self.frozen is None else {charter.model.adapter.frozen_digest: self.frozen}

    def try_with(self, charter: Charter) -> None:
        """Tries a training step as a peer will make it. Raises ModelError."""
        from peers.models.dry_run import try_model, try_step  # imports torch

        if self.adapted is None:
            try_model(charter, self.base_N, self.files, self.adopted_LV)
        else:
            try_step(self.adapted, charter.training.sequence_length)


def fresh(draft: Charter, corpora: Sequence[Path], seed: int, room: "Room", say: "Say") -> tuple[Charter, Start]:
    """Seeded weights for the draft's config. Raises ModelError."""
    from peers.models import model  # imports torch

    state = model.initial_state(draft.model.config_json, seed, draft.outer, draft.reduce, room, say)
    tokenizer = corpora[0] / TOKENIZER_FOLDER if corpora else None
    return _with_loss(_with_state(draft, state), tokenizer), Start(state.base, draft.outer, draft.reduce.chunk_elements)


def adopted(
    draft: Charter,
    corpora: Sequence[Path],
    typed: Path,
    lora: Lora | None,
    chat_template: Path | None,
    room: "Room",
    say: "Say",
) -> tuple[Charter, Start]:
    """The weights of a Hugging Face id, a model folder or a safetensors file.

    Raises:
        UsageError: there is no such model, or a corpus has other tokens.
        ModelError: the model cannot be fetched or read.
        LineageError: the model is a member's own.
    """
    if typed.is_file():
        from peers.models.model import adopted_state

        require_shareable(typed)
        state = adopted_state(typed, draft.outer, draft.reduce, room, say)
        return _with_state(draft, state), Start(state.base, draft.outer, draft.reduce.chunk_elements)
    # Before gigabytes are downloaded.
    if corpora and tokenizer_digest_of(locate.resolve(typed, weights=False).folder) != draft.model.tokenizer_digest:
        raise UsageError(
            f"the corpora have other tokens than {typed}: pack their text with `corpus pack --tokenizer {typed}`"
        )
    given = None if chat_template is None else given_template(typed, chat_template)
    found = locate.resolve(typed)
    require_shareable(found.folder)

    from peers.models.checkpoint import adopt

    checkpoint = adopt(found.folder, draft.outer, draft.reduce, lora, room, say)
    files = checkpoint.files | (given.files if given else {})
    model = replace(
        draft.model,
        config_json=checkpoint.config_json,
        checkpoint_digest=checkpoint.digest,
        tokenizer_digest=(given or checkpoint).tokenizer_digest,
        files_digest=digest_over(files),
        origin=found.origin or printable(found.folder.resolve().name),
        licence=checkpoint.licence,
        dtype=checkpoint.dtype,
        adapter=checkpoint.adapter,
    )
    charter = _with_state(replace(draft, model=model), checkpoint.state)
    start = Start(
        checkpoint.state.base,
        draft.outer,
        draft.reduce.chunk_elements,
        files,
        checkpoint.logits_LV,
        checkpoint.adapted,
        None if lora is None else found.folder,
    )
    return _with_loss(charter, found.folder if model.tokenizer_digest else None), start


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
