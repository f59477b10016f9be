"""Writes the folder of `tapestry found`: everything that a bootstrap node of the run needs."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.cli.charter import draft as charter_draft
from peers.cli.charter import new
from peers.data.places import note_places
from peers.founding import corpora, first_model, recipe, settings
from peers.founding.corpora import Named
from swarm.charter import files, passport
from swarm.charter.countries import all_codes
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter, Training
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.charter.signing import sign_charter
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, BOOTSTRAP_PASSPORT_NAME, CHARTER_NAME, OPENING_KEY_NAME

_MEMBER = "founder"


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The founder's options."""

    name: str
    config: Path | None
    adopt: Path | None
    corpora: Sequence[Named]
    is_open: bool
    days: int
    chosen: recipe.Chosen
    lora: int | None = None
    lora_targets: list[str] | None = None
    chat_template: Path | None = None


def write_papers(folder: Path, founder: Identity, plan: Plan, say: Callable[[str], None]) -> Charter:
    """Writes keys, the signed charter, the node's passport and state 0 into an empty folder. Raises TapestryError."""
    draft = _draft(folder, founder, plan)

    from peers.models.state0_file import new_state0  # imports numpy

    with new_state0(draft.state_file) as file:
        charter, start = new.begin(draft, file, say)
        charter = settings.with_settings(charter, plan.chosen)
        say("trying a training step")
        start.try_with(charter)
        say("writing state 0")
        charter = new.write(replace(draft, charter=charter), start, file, say)
    files.write_signatures(draft.out, sign_charter(files.read(draft.out), founder))
    (node,), until_s = charter.genesis.peers, passport.RUN_END
    admitted = passport.issue(founder, charter, node, UNNAMED_JURISDICTION, until_s, charter.run.created)
    write_document(folder / BOOTSTRAP_PASSPORT_NAME, passport.encode(admitted), PassportError)
    places = {corpus.digest: place for corpus, place in zip(charter.data.corpora, draft.corpora, strict=True)}
    note_places(draft.out, places | start.places(charter))
    return charter


def _draft(folder: Path, founder: Identity, plan: Plan) -> charter_draft.Draft:
    """The charter as far as it is known without the weights."""
    node, opening = Identity.generate(), Identity.generate()
    node.save(folder / BOOTSTRAP_KEY_NAME)
    opening.save(folder / OPENING_KEY_NAME)
    chooses_model = plan.config is None and plan.adopt is None
    smallest = folder / "model.json"
    smallest.write_bytes(msgspec.json.encode(first_model.config_of(first_model.SHAPES[-1], 1)))
    codes = (*all_codes(), UNNAMED_JURISDICTION)  # the place of the bootstrap node is not known yet
    draft = charter_draft.draft(
        folder / CHARTER_NAME,
        name=plan.name,
        region=[f"world={','.join(codes)}"],
        founder=[founder.peer_id, opening.peer_id],
        threshold=1,
        genesis=[f"{_MEMBER}={node.peer_id}"],
        member=[f"{_MEMBER}={founder.peer_id}"],
        config=smallest if chooses_model else plan.config,
        adopt=plan.adopt,
        lora=plan.lora,
        lora_targets=plan.lora_targets,
        chat_template=plan.chat_template,
        corpus=[each.folder for each in plan.corpora],
        share=bool(plan.corpora),
        open_=plan.is_open,
        valid_days=plan.days,
        inner_lr=Training().inner_lr if plan.chosen.inner_lr is None else plan.chosen.inner_lr,
        round_seconds=plan.chosen.round_seconds,
    )
    smallest.unlink()
    mixed = corpora.with_shares(draft.charter.data.corpora, [each.share for each in plan.corpora])
    charter = msgspec.structs.replace(draft.charter, data=msgspec.structs.replace(draft.charter.data, corpora=mixed))
    return replace(draft, charter=first_model.with_first_model(charter, plan.chosen) if chooses_model else charter)
