"""Writes the model card for the export of a build or a model folder: the source's card, and what the export did."""

import re

from peers.models.card import as_code
from peers.models.files import CARD_NAME
from peers.tools.export.local_model import LocalModel
from peers.tools.lineage.notices import with_withdrawals
from swarm.storage.disk import read_file

_HEADING = "## This export"
_ADAPTER_USE = """## Use

FOLDER is this folder. The adapter needs the Shared Base that is named above. BASE is that model, as in the build's
folder `base`.

```python
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("BASE"), "FOLDER")
model.generation_config = GenerationConfig.from_pretrained("FOLDER")
tokenizer = AutoTokenizer.from_pretrained("FOLDER")
```
"""


def local_model_card(model: LocalModel, form: str, dtype: str) -> bytes:
    """Return the card of a model's export in this format. Raises StateError."""
    # The owner may have edited the card, in any encoding.
    card = (read_file(model.folder / CARD_NAME) or b"").decode(errors="surrogateescape")
    card = card or f"# {as_code(model.name)}\n"
    card = card.replace(f"\n{_HEADING}\n", "\n## An earlier export\n")
    lines = [_HEADING, ""]
    for notice in model.card_notices:
        lines += [f"**{notice}**", ""]

    if model.manifest is None:
        lines.append("- Made from a model folder. Its weights, and anything stated above, were not verified again.")
    else:
        lines.append("- Made from a build, whose weights had the digests in its manifest. That is the member's word.")
    if model.is_adapter and form != "peft":
        card = _as_card_of_merged_model(card)
        lines.append("- The adapter was merged into the frozen weights that the run's charter names.")
    lines.append(f"- Format {form}, weights in {dtype}.")
    if model.is_private:
        lines.append("- It is a member's private model, and is marked so that no run adopts it.")
    if model.manifest is not None and form == "peft":
        card = card.replace("library_name: transformers", "library_name: peft", 1)
        lines += ["", _ADAPTER_USE]

    card = "\n".join([card.rstrip(), "", *lines]).rstrip() + "\n"
    if model.withdrawals:
        card = with_withdrawals(card, model.withdrawals)
    return card.encode(errors="surrogateescape")


def _as_card_of_merged_model(card: str) -> str:
    """Return the card of a run's adapter without the parts that say how to load an adapter."""
    card = card.replace("library_name: peft", "library_name: transformers", 1)
    card = card.replace("base_model_relation: adapter", "base_model_relation: finetune", 1)
    return re.sub(r"^## Use\n.*?(?=^## |\Z)", "", card, count=1, flags=re.MULTILINE | re.DOTALL)
