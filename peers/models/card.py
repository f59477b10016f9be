"""Writes the model card of an export, and reads run and round back from it.

Names and licences in a charter are strangers' text. They appear only as quoted values and in code spans.
"""

import json
import re
from pathlib import Path

import msgspec

from peers.models.files import CARD_NAME, front_matter
from peers.models.hub import is_commit
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter.model import IMAGE_TEXT_TYPES, Model
from swarm.text.escaping import printable

CHARTER_COPY = "tapestry-charter.toml"
"""The signed charter in an export. Under its usual name, it would make the export a state folder."""
_REPOSITORY = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_HUB_LICENCE = re.compile(r"[a-z0-9][a-z0-9.+_-]*")


class CardPosition(msgspec.Struct, frozen=True):
    """The point of a run that a card names. It is a claim until records prove it."""

    run_id: str
    round: int
    state_digest: str


def hub_repository(origin: str) -> str:
    """The `owner/name` of an origin on the Hugging Face hub; empty for any other origin."""
    repository, _, commit = origin.partition("@")
    return repository if _REPOSITORY.fullmatch(repository) and is_commit(commit) else ""


def as_code(text: str) -> str:
    """Strangers' text as a Markdown code span that it cannot end."""
    return "`" + printable(text).translate(str.maketrans("`<>", "'()")) + "`"


def origin_front_matter(origin: str) -> list[str]:
    """The line of front matter that names an adopted model; none unless the hub knows the model."""
    repository = hub_repository(origin)
    return [f"base_model: {json.dumps(repository)}"] if repository else []


def origin_line(origin: str, licence: str, frozen: str = "") -> str:
    """The list item that names an adopted model and its licence; `frozen` is the digest of frozen weights."""
    terms = f"whose licence is {as_code(licence)}" if licence else "which names no licence"
    if frozen:
        return f"- The run adapts the frozen model {as_code(origin)}, {terms}. Its digest is {as_code(frozen)}."
    return f"- The run continues the model {as_code(origin)}, {terms}."


def model_card(run: Run, mark: ChainPosition, dtype: str, *, is_adapter: bool = False) -> str:
    """Markdown with the front matter that the hub reads. `is_adapter`: the folder has an adapter alone."""
    charter = run.under(mark.rules).charter
    model, corpora = charter.model, charter.data.corpora
    licence = model.licence.lower() if _HUB_LICENCE.fullmatch(model.licence.lower()) else "other"
    # For the hub, a merge is made of several whole models.
    library, relation = ("peft", "adapter") if is_adapter else ("transformers", "finetune")
    lines = [
        "---",
        *([f"library_name: {library}", "pipeline_tag: text-generation"] if model.config_json else []),
        *origin_front_matter(model.origin),
        *([f"base_model_relation: {relation}"] if model.is_adapter and hub_repository(model.origin) else []),
        *([f"license: {json.dumps(licence)}"] if model.licence else []),
        "tags:",
        "- tapestry",
        "tapestry:",
        f'  run_id: "{run.id}"',
        f"  round: {mark.round}",
        f'  state_digest: "{mark.state_digest.hex()}"',
        "---",
        "",
        f"# {as_code(charter.run.name)}, round {mark.round}",
        "",
        f"The Shared Base of a peer-to-peer training run with Tapestry: {_content(model, dtype, is_adapter)}.",
        "",
        *(_use(model) if is_adapter else []),
        "## Where it comes from",
        "",
        _beginning(model),
        f"- Run `{run.id}`, round {mark.round}, commit record `{mark.digest.hex() or 'the charter itself'}`.",
        f"- State digest `{mark.state_digest.hex()}`. The float32 weights were verified from the charter on.",
        "",
        "## Data",
        "",
        *(
            f"- Corpus {as_code(each.name)}: {each.tokens:,} tokens under "
            f"{', '.join(map(as_code, each.licences)) or 'no stated licence'}, digest {as_code(each.digest)}."
            for each in corpora
        ),
        f"- Peers {'may also train' if corpora else 'train'} on {'text' if model.config_json else 'data'} of their "
        "own, which this card cannot name.",
        "",
        "## Limits",
        "",
        "Nothing was tested of quality, truth, safety or bias. Names and licences are the word of the run's founders.",
        "",
    ]
    return "\n".join(lines)


def read_card_position(folder: Path) -> CardPosition | None:
    """Run and round by a folder's card; None if the folder has no card of an export."""
    try:
        place = msgspec.convert(front_matter((folder / CARD_NAME).read_bytes()).get("tapestry"), CardPosition)
    except (OSError, msgspec.ValidationError):
        return None
    return place if place.round >= 0 else None


def _content(model: Model, dtype: str, is_adapter: bool) -> str:
    if not model.is_adapter:
        return f"{model.parameters:,} parameters in {dtype}"
    adapter = f"a LoRA adapter of rank {model.adapter.rank} with {model.parameters:,} parameters"
    if is_adapter:
        return f"{adapter} in {dtype}"
    return f"{adapter}, merged into {model.adapter.frozen_parameters:,} frozen parameters and written in {dtype}"


def _use(model: Model) -> list[str]:
    """The section that says how to load an adapter."""
    needs_image_class = json.loads(model.config_json).get("model_type") in IMAGE_TEXT_TYPES
    auto_class = "AutoModelForImageTextToText" if needs_image_class else "AutoModelForCausalLM"
    if hub_repository(model.origin) and not needs_image_class:
        where = "peft takes the frozen model from the Hugging Face hub."
        loading = ["from peft import AutoPeftModelForCausalLM", "from transformers import AutoTokenizer", ""]
        loading += ['model = AutoPeftModelForCausalLM.from_pretrained("FOLDER")']
    else:
        where = "FROZEN is a folder with the frozen model, such as `frozen` in a peer's state folder."
        loading = ["from peft import PeftModel", f"from transformers import {auto_class}, AutoTokenizer", ""]
        loading += [f'model = PeftModel.from_pretrained({auto_class}.from_pretrained("FROZEN"), "FOLDER")']
    loading[1] += ", GenerationConfig"
    loading += ["# peft keeps the frozen model's settings, which may lack the token that ends an answer."]
    loading += ['model.generation_config = GenerationConfig.from_pretrained("FOLDER")']
    code = ["```python", *loading, 'tokenizer = AutoTokenizer.from_pretrained("FOLDER")', "```"]
    return ["## Use", "", f"FOLDER is this folder. {where}", "", *code, ""]


def _beginning(model: Model) -> str:
    if model.origin:
        return origin_line(model.origin, model.licence, model.adapter.frozen_digest)
    if model.checkpoint_digest:
        return f"- The run continues a checkpoint with the digest {as_code(model.checkpoint_digest)}."
    return f"- The run began with {'random weights' if model.config_json else 'weights that its members brought'}."
