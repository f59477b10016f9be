"""Writes the folder of `tapestry found`: everything that a bootstrap node of the run needs."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.cli import charter_new
from peers.founding import corpora, first_model, recipe, world
from swarm.charter import files
from swarm.charter.manifest import RESULT_CODECS, Charter, Codec, Training
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.charter.signing import sign_charter
from swarm.identity.key import Identity
from swarm.node.paths import BOOTSTRAP_KEY_NAME, CHARTER_NAME, OPENING_KEY_NAME

_MEMBER = "founder"


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The founder's options."""

    name: str
    config: Path | None
    adopt: Path | None
    corpora: Sequence[corpora.Named]
    is_open: bool
    days: int
    codec: Codec
    chosen: recipe.Chosen


def write_papers(folder: Path, founder: Identity, plan: Plan, say: Callable[[str], None]) -> Charter:
    """Writes keys, the signed charter and state 0 into an empty folder. Raises TapestryError."""
    draft = _draft(folder, founder, plan)
    charter, start = charter_new.begin(draft)
    charter = recipe.with_recipe(charter, plan.chosen)

    from peers.models.trial import try_model  # imports torch

    say("trying a training step")
    try_model(charter, start.base_N, start.files, start.adopted_LV)
    wish, training = replace(draft.wish, sets_codec=True), charter.training
    if charter.model.parameters >= recipe.TINY:  # a CPU's steps on a tiny model take far longer than its rounds
        tokens = training.inner_steps * training.batch_size * training.sequence_length
        wish = replace(wish, phase_s=recipe.gpu_seconds(charter.model.parameters, tokens))
    say("writing state 0")
    charter, _ = charter_new.write(replace(draft, charter=charter, wish=wish), start)
    files.write_signatures(draft.out, sign_charter(files.read(draft.out), founder))
    corpora.note_places(draft.out, charter.data.corpora, draft.corpora)
    return charter


def _draft(folder: Path, founder: Identity, plan: Plan) -> charter_new.Draft:
    """The charter as far as it is known without the weights."""
    node, opening = Identity.generate(), Identity.generate()
    node.save(folder / BOOTSTRAP_KEY_NAME)
    opening.save(folder / OPENING_KEY_NAME)
    chooses_model = plan.config is None and plan.adopt is None
    smallest = folder / "model.json"
    smallest.write_bytes(msgspec.json.encode(first_model.config_of(first_model.SHAPES[-1], 1)))
    codes = (*world.CODES, *([UNNAMED_JURISDICTION] if plan.is_open else []))
    draft = charter_new.draft(
        folder / CHARTER_NAME,
        name=plan.name,
        region=[f"world={','.join(codes)}"],
        founder=[founder.peer_id, opening.peer_id],
        threshold=1,
        genesis=[node.peer_id],
        member=None if plan.is_open else [f"{_MEMBER}={founder.peer_id}"],
        config=smallest if chooses_model else plan.config,
        adopt=plan.adopt,
        corpus=[each.folder for each in plan.corpora],
        share=bool(plan.corpora),
        open_=plan.is_open,
        valid_days=plan.days,
        sequence_length=plan.chosen.sequence_length or recipe.length_for(recipe.TINY),
        inner_lr=Training().inner_lr if plan.chosen.inner_lr is None else plan.chosen.inner_lr,
        link_mbit=plan.chosen.link_mbit,
        codec=plan.codec,
        result_codec=RESULT_CODECS.get(plan.codec),
    )
    smallest.unlink()
    charter = first_model.with_first_model(draft.charter) if chooses_model else draft.charter
    mixed = corpora.with_shares(charter.data.corpora, [each.share for each in plan.corpora])
    data = msgspec.structs.replace(charter.data, corpora=mixed)
    return replace(draft, charter=msgspec.structs.replace(charter, data=data))
