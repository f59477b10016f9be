"""`tapestry charter new`: makes state 0 for a drafted charter, and writes both."""

from dataclasses import replace
from functools import wraps
from typing import TYPE_CHECKING, Any

import msgspec

from peers.cli.charter.draft import OPTIONS, Draft, draft
from peers.cli.charter.text import quorum_warnings, size_in_words
from peers.cli.option_names import said_with_options
from peers.cli.output import show
from peers.data.places import note_places
from peers.founding.pacing import paced
from peers.founding.recipe import with_adapter_batch, with_safe_rate
from peers.founding.secure import with_ranges
from swarm.charter import files, manifest
from swarm.charter.needs import stated
from swarm.charter.signing import SignedCharter, check_charter, run_id
from swarm.compat.charters import without_older_peers
from swarm.errors import CharterError, UsageError

if TYPE_CHECKING:
    from peers.founding.start import Start
    from peers.models.model import Say
    from peers.models.state0_file import NewState0


@wraps(draft)
def new(*typed: Any, json: bool = False, **named: Any) -> None:
    """The command: its options are those of `draft`."""
    made = draft(*typed, json=json, **named)

    from peers.cli.long_work import Doing, ended_by_signals
    from peers.models.state0_file import new_state0

    with ended_by_signals(), Doing() as doing, new_state0(made.state_file) as file:
        charter, start = begin(made, file, doing.say)
        if charter.model.is_adapter:
            charter = with_adapter_batch(charter, made.chosen)
        if charter.model.checkpoint_digest:
            charter = charter if made.sets_rate else with_safe_rate(charter, made.wish.rounds)
            start.try_with(charter)
        charter, pacing = paced(stated(charter if made.sets_ranges else with_ranges(charter)), made.wish)
        charter = write(replace(made, charter=without_older_peers(charter)), start, file, doing.say)
    note_places(made.out, start.places(charter))
    notes = "".join(f"note: {text}\n" for text in (*quorum_warnings(charter), *_small_regions(charter)))
    founders, training = charter.founders, charter.training
    size = f"{charter.model.parameters:,} parameters"
    if charter.model.is_adapter:
        size = size_in_words(charter.model)
        notes = (
            f"an inner step has {training.batch_size:,} x {training.sequence_length:,} tokens (--batch-size, "
            f"--sequence-length), at a rate of {training.inner_lr:g} (--inner-lr)\n{notes}"
        )
    show(
        {"file": str(made.out), "state_file": str(made.state_file), "run_id": run_id(charter)}
        | {"parameters": charter.model.parameters, "state_digest": charter.model.state_digest}
        | {"waits": charter.training.waits, "fragments": charter.training.fragments, "pacing": pacing},
        f"run {run_id(charter)}\ncharter in {made.out}, state 0 in {made.state_file} "
        f"({size})\n{pacing}\n{notes}"
        f"next: {founders.threshold} of {len(founders.keys)} founders run "
        f"`tapestry charter sign {made.out} --identity KEY`",
        as_json=json,
    )


def begin(made: Draft, file: "NewState0", say: "Say") -> "tuple[manifest.Charter, Start]":
    """Makes or adopts the weights in `file`. Returns the charter with their facts, too. Raises as `start.adopted`."""
    from peers.founding import start

    if made.chat_template is not None and (made.adopt is None or made.adopt.is_file() or made.corpora):
        raise UsageError(
            "--chat-template needs a model's folder or id in --adopt, and no --corpus: for a corpus, save the template "
            "as chat_template.jinja beside the tokenizer, and pack the corpus with that"
        )
    if made.adopt is None:
        return start.fresh(made.charter, made.corpora, made.seed, file.room, say)
    return start.adopted(made.charter, made.corpora, made.adopt, made.lora, made.chat_template, file.room, say)


def write(made: Draft, start: "Start", file: "NewState0", say: "Say") -> manifest.Charter:
    """Writes the charter and state 0, or none of them. Returns the charter as it is written.

    Raises:
        CharterError: the charter breaks a rule, or the disk refuses.
    """
    from peers.models import model  # imports torch
    from swarm.chain.run import outer_rule

    charter = made.charter
    has_other_vectors = outer_rule(charter.outer).vectors != outer_rule(start.outer).vectors
    if has_other_vectors or charter.reduce.chunk_elements != start.chunk_elements:
        digest = model.state0_digest(start.base_N, charter.outer, charter.reduce, say)
        charter = msgspec.structs.replace(charter, model=msgspec.structs.replace(charter.model, state_digest=digest))
    with said_with_options(OPTIONS):
        check_charter(charter)
    file.finish(start.files)
    try:
        files.write(made.out, SignedCharter(charter=charter))
    except CharterError:
        made.state_file.unlink()  # useless alone, and it would block the next attempt
        raise
    return charter


def _small_regions(charter: manifest.Charter) -> list[str]:
    """A note if the members are too few to fill every region, unless they have peers in several."""
    least, regions, rule = charter.reduce.least_members, len(charter.regions), charter.aggregation
    is_masked = isinstance(rule, manifest.SecureSum) and rule.across_regions
    if is_masked or 1 in (least, regions) or len(charter.members) + charter.admits_volunteers >= least * regions:
        return []
    return [
        f"updates leave a region only if {least} members have peers in it. If they have not, name all countries in one "
        "--region, or add --aggregation secure_sum --mask-across-regions"
    ]
