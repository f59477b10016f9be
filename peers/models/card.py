"""Writes the model card of an export, and reads the run and the round back from it.

Names and licences in a charter or a score are untrusted text, so they appear only as quoted values and in code spans.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from peers.models.files import CARD_NAME, front_matter
from peers.models.hub import is_commit
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Predecessor
from swarm.charter.model import IMAGE_TEXT_TYPES, Model
from swarm.events.scoreboard import PeerScores, SharedScore
from swarm.storage.disk import read_file
from swarm.text.escaping import printable

CHARTER_COPY = "tapestry-charter.toml"
"""The file with the signed charter in an export. Under its usual name, it would make the export a state folder."""
_SCORES_HEADING = "## Members' scores"
_LOSS_NAME = re.compile(r"[a-z-]+ loss( [0-9]+)?")
"""Matches the names that nodes give to losses, which need no escaping."""
_REPOSITORY = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_HUB_LICENCE = re.compile(r"[a-z0-9][a-z0-9.+_-]*")


class CardPosition(msgspec.Struct, frozen=True):
    """The point of a run that a card names. It is only a claim until the run's records prove it."""

    run_id: str
    round: int
    state_digest: str


def hub_repository(origin: str) -> str:
    """Return the `owner/name` of an origin on the Hugging Face hub, or "" for any other origin."""
    repository, _, commit = origin.partition("@")
    return repository if _REPOSITORY.fullmatch(repository) and is_commit(commit) else ""


def as_code(text: str) -> str:
    """Return untrusted text as a Markdown code span that it cannot break out of."""
    return "`" + printable(text).translate(str.maketrans("`<>", "'()")) + "`"


def origin_front_matter(origin: str) -> list[str]:
    """Return the line of front matter that names an adopted model, or no line unless the hub knows the model."""
    repository = hub_repository(origin)
    return [f"base_model: {json.dumps(repository)}"] if repository else []


def origin_line(origin: str, licence: str, frozen: str = "") -> str:
    """Return the list item that names an adopted model and its licence. `frozen` is the digest of frozen weights."""
    terms = f"whose licence is {as_code(licence)}" if licence else "which names no licence"
    if frozen:
        return f"- The run adapts the frozen model {as_code(origin)}, {terms}. Its digest is {as_code(frozen)}."
    return f"- The run continues the model {as_code(origin)}, {terms}."


def model_card(
    run: Run, position: ChainPosition, dtype: str, scoreboard: Sequence[PeerScores] = (), *, is_adapter: bool = False
) -> str:
    """Return an export's model card, as Markdown with the front matter that the hub reads.

    Args:
        scoreboard: The scores that the members have shared. A card leaves the machine, so it has no others.
        is_adapter: Whether the folder holds an adapter alone, without the frozen weights.
    """
    charter = run.under(position.rules).charter
    model = charter.model
    record = position.digest.hex() or "the charter itself"
    scores_section = _scores_section(scoreboard, position.round)
    untested = "Nothing else" if scores_section else "Nothing"

    lines = [
        *_front_matter_lines(run, position, model, is_adapter=is_adapter),
        "",
        f"# {as_code(charter.run.name)}, round {position.round}",
        "",
        f"The Shared Base of a peer-to-peer training run with Tapestry: {_describe_content(model, dtype, is_adapter)}.",
        "",
    ]
    if is_adapter:
        lines += _usage_section(model)
    lines += [
        "## Where it comes from",
        "",
        *_describe_ancestry(model, charter.run.predecessor),
        f"- Run `{run.id}`, round {position.round}, commit record `{record}`.",
        f"- State digest `{position.state_digest.hex()}`. The float32 weights were verified from the charter on.",
        "",
        *_data_section(charter),
        *scores_section,
        "## Limits",
        "",
        f"{untested} was tested of quality, truth, safety or bias. "
        "Names and licences are the word of the run's founders.",
        "",
    ]
    return "\n".join(lines)


def read_card_position(folder: Path) -> CardPosition | None:
    """Return the run and round that a folder's card names, or None if it has no card of an export."""
    try:
        fields = front_matter((folder / CARD_NAME).read_bytes())
        position = msgspec.convert(fields.get("tapestry"), CardPosition)
    except OSError, msgspec.ValidationError:
        return None
    return position if position.round >= 0 else None


def scores_notice(folder: Path) -> list[str]:
    """Return a line that says what the scores in a folder's card disclose, or no line if it has none."""
    if f"\n{_SCORES_HEADING}\n".encode() not in (read_file(folder / CARD_NAME) or b""):
        return []
    return [f"Its {CARD_NAME} has the scores that the members have shared with each other: ask before you publish it."]


def _front_matter_lines(run: Run, position: ChainPosition, model: Model, *, is_adapter: bool) -> list[str]:
    lines = ["---"]
    if model.config_json:
        library = "peft" if is_adapter else "transformers"
        lines += [f"library_name: {library}", "pipeline_tag: text-generation"]
    lines += origin_front_matter(model.origin)
    if model.is_adapter and hub_repository(model.origin):
        # A merged adapter is a "finetune", because for the hub a "merge" is made of several whole models.
        relation = "adapter" if is_adapter else "finetune"
        lines.append(f"base_model_relation: {relation}")
    if model.licence:
        licence = model.licence.lower() if _HUB_LICENCE.fullmatch(model.licence.lower()) else "other"
        lines.append(f"license: {json.dumps(licence)}")

    return [
        *lines,
        "tags:",
        "- tapestry",
        "tapestry:",
        f'  run_id: "{run.id}"',
        f"  round: {position.round}",
        f'  state_digest: "{position.state_digest.hex()}"',
        "---",
    ]


def _data_section(charter: Charter) -> list[str]:
    lines = ["## Data", ""]
    for corpus in charter.data.corpora:
        licences = ", ".join(map(as_code, corpus.licences)) or "no stated licence"
        kind = "Replay corpus" if corpus.replay else "Corpus"
        lines.append(
            f"- {kind} {as_code(corpus.name)}: {corpus.tokens:,} tokens under {licences}, "
            f"digest {as_code(corpus.digest)}."
        )

    verb = "may also train" if charter.data.main_corpora else "train"
    material = "text" if charter.model.config_json else "data"
    return [*lines, f"- Peers {verb} on {material} of their own, which this card cannot name.", ""]


def _scores_section(scoreboard: Sequence[PeerScores], round_number: int) -> list[str]:
    """Return the table of the scores up to a round, or no lines if there are none."""
    rows = [
        _score_row(_label_of(entry, scoreboard), score, round_number)
        for entry in scoreboard
        for score in entry.scores
        if score.start_round <= round_number
    ]
    if not rows:
        return []
    return [
        _SCORES_HEADING,
        "",
        "Each member measured these scores of the Shared Base on its own data, and nobody else has checked them.",
        "They were shared among the members, so ask those before publishing this table.",
        "Where this round was not scored, the table names the nearest earlier one that was.",
        "The interval is paired, and members share it only for their newest score.",
        "",
        "| Member | Score | Language | Better | Start | This model | Change | 95% interval |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
        *sorted(rows),
        "",
    ]


def _label_of(entry: PeerScores, scoreboard: Sequence[PeerScores]) -> str:
    """Return a member's name, with the end of the peer's id if the member has several peers."""
    has_other_peers = any(other.member == entry.member and other.peer != entry.peer for other in scoreboard)
    return f"{entry.member}/{entry.peer[-6:]}" if has_other_peers else entry.member


def _score_row(member: str, score: SharedScore, round_number: int) -> str:
    scored_round, value = max(point for point in score.curve if point[0] <= round_number)
    number_format = {"loss": ".3f", "exam": ".1%"}.get(score.kind, ".4g")
    title = score.name if _LOSS_NAME.fullmatch(score.name) else _as_cell(score.name)

    start = format(score.start, number_format)
    if score.start_round > 0:
        start += f" (round {score.start_round})"
    current = format(value, number_format)
    if scored_round < round_number:
        current += f" (round {scored_round})"
    change = format(value - score.start, f"+{number_format}") if scored_round > score.start_round else ""
    interval = ""
    if score.interval is not None and scored_round == score.round:
        interval = " to ".join(format(bound, f"+{number_format}") for bound in score.interval)

    names = [_as_cell(member), title, _as_cell(score.language)]
    direction = "higher" if score.higher_is_better else "lower"
    return "| " + " | ".join([*names, direction, start, current, change, interval]) + " |"


def _as_cell(text: str) -> str:
    """Return untrusted text for a table's cell, which a vertical bar would end even inside a code span."""
    if not text:
        return ""
    # Other commands search a card for certain sentences, such as that on withdrawn data, which no name may imitate.
    return as_code(text).translate(str.maketrans("| ", "/\N{NO-BREAK SPACE}"))


def _describe_content(model: Model, dtype: str, is_adapter: bool) -> str:
    if not model.is_adapter:
        return f"{model.parameters:,} parameters in {dtype}"
    adapter = f"a LoRA adapter of rank {model.adapter.rank} with {model.parameters:,} parameters"
    if is_adapter:
        return f"{adapter} in {dtype}"
    return f"{adapter}, merged into {model.adapter.frozen_parameters:,} frozen parameters and written in {dtype}"


def _usage_section(model: Model) -> list[str]:
    """Return the section that says how to load an adapter."""
    needs_image_class = json.loads(model.config_json).get("model_type") in IMAGE_TEXT_TYPES
    if hub_repository(model.origin) and not needs_image_class:
        source = "peft takes the frozen model from the Hugging Face hub."
        loading = [
            "from peft import AutoPeftModelForCausalLM",
            "from transformers import AutoTokenizer, GenerationConfig",
            "",
            'model = AutoPeftModelForCausalLM.from_pretrained("FOLDER")',
        ]
    else:
        auto_class = "AutoModelForImageTextToText" if needs_image_class else "AutoModelForCausalLM"
        source = "FROZEN is a folder with the frozen model, such as `frozen` in a peer's state folder."
        loading = [
            "from peft import PeftModel",
            f"from transformers import {auto_class}, AutoTokenizer, GenerationConfig",
            "",
            f'model = PeftModel.from_pretrained({auto_class}.from_pretrained("FROZEN"), "FOLDER")',
        ]

    return [
        "## Use",
        "",
        f"FOLDER is this folder. {source}",
        "",
        "```python",
        *loading,
        "# peft keeps the frozen model's settings, which may lack the token that ends an answer.",
        'model.generation_config = GenerationConfig.from_pretrained("FOLDER")',
        'tokenizer = AutoTokenizer.from_pretrained("FOLDER")',
        "```",
        "",
    ]


def _describe_ancestry(model: Model, earlier: Predecessor) -> list[str]:
    """Return how the run began, and if it continues an earlier run, from where."""
    if not earlier.run_id:
        return [_describe_beginning(model)]
    record = f", commit record `{earlier.record}`" if earlier.record else ""
    link = f"- The run continues round {earlier.round} of the earlier run `{earlier.run_id}`{record}."
    return [_describe_beginning(model), link] if model.origin else [link]


def _describe_beginning(model: Model) -> str:
    if model.origin:
        return origin_line(model.origin, model.licence, model.adapter.frozen_digest)
    if model.checkpoint_digest:
        return f"- The run continues a checkpoint with the digest {as_code(model.checkpoint_digest)}."
    weights = "random weights" if model.config_json else "weights that its members brought"
    return f"- The run began with {weights}."
