"""Sample conversations, and the targets that TRL 1.16 gives them under each chat template that it replaces.

Peers keep these targets, so that all releases in a run train alike, although newer TRL leaves out the generation
prompt. To write `trl_targets.json` again:

    pip install --no-deps --target old-trl trl==1.16.0
    PYTHONPATH=old-trl python -m tests.unit.peers.data.trl_targets
"""

import hashlib
import json
import re
import tempfile
from collections.abc import Sequence
from importlib.metadata import version
from importlib.resources import files
from itertools import groupby
from pathlib import Path
from typing import Any

from jinja2 import TemplateError
from transformers import AutoTokenizer

from tests.unit.peers.data.conversation_files import TOOL_CALL, make_turns
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

TARGETS_FILE = Path(__file__).with_suffix(".json")
_TEMPLATE_FOLDER = Path(str(files("trl") / "chat_templates"))
TEMPLATE_NAMES = sorted(path.stem for path in _TEMPLATE_FOLDER.glob("*.jinja") if not path.stem.endswith("_training"))
IMAGE_TEMPLATES = ("idefics2", "idefics3", "llava_next", "smolvlm")
"""Templates that cannot render a turn whose content is a plain string."""
_DATE = re.compile(r"(\d ){4}- (\d ){2}- \d \d")
"""Today's date, which some templates write into the system prompt, with a space between its tokens."""
_ADDED_TOKEN = re.compile(r"<\|\w+\|?>|<\w+\|>|<\uff5c[^\uff5c]+\uff5c>|<(?:start|end)_of_\w+>|</?(?:think|tool_\w+)>")
"""The strings in a template that its model has as single tokens."""
_PARAMETERS = {"type": "object", "properties": {"a": {"type": "integer", "description": "A number."}}}
TOOLS = [{"type": "function", "function": {"name": "add", "description": "Adds.", "parameters": _PARAMETERS}}]
TWO_EXCHANGES = make_turns("QUESTION one", "\nANSWER one ", "QUESTION two\n", "ANSWER two")
_WITH_REASONING_FIELD = [
    turn | {"reasoning_content": "hm"} if turn["role"] == "assistant" else turn for turn in TWO_EXCHANGES
]
_WITH_THINK_TAGS = make_turns(
    "QUESTION", "<think>\nhm\n</think>\n\nANSWER", "QUESTION", "<think>\nso\n</think>\n\nANSWER"
)
_QUESTION_AND_CALL = [TWO_EXCHANGES[0], {"role": "assistant", "content": "", "tool_calls": [TOOL_CALL]}]
_TOOL_RESULT = {"role": "tool", "name": "add", "content": "QUESTION"}
PLAIN_ROWS: list[dict[str, Any]] = [
    {"messages": TWO_EXCHANGES[:2]},
    {"messages": TWO_EXCHANGES},
    {"messages": [{"role": "system", "content": "QUESTION zero"}, *TWO_EXCHANGES]},
    {"messages": _WITH_REASONING_FIELD},
    {"messages": _WITH_THINK_TAGS},
]
"""Conversations without tools. Every answer contains "ANSWER", and every other turn "QUESTION"."""
TOOL_ROWS = [
    {"messages": _QUESTION_AND_CALL, "tools": TOOLS},
    {"messages": [*_QUESTION_AND_CALL, _TOOL_RESULT, *TWO_EXCHANGES[1:]], "tools": TOOLS},
]


def write_trl_tokenizer(name: str, folder: Path) -> Path:
    """Write a tiny tokenizer with one of TRL's chat templates and the tokens that it uses."""
    template = (_TEMPLATE_FOLDER / f"{name}.jinja").read_text()
    tokens = sorted(set(_ADDED_TOKEN.findall(template)))
    plain = [token for token in tokens if "think>" in token or "tool_" in token]
    return write_chat_tokenizer(folder, template, [token for token in tokens if token not in plain], plain)


def rows_for(name: str) -> list[dict[str, Any]]:
    """Return the conversations on which a template is compared with TRL."""
    template = (_TEMPLATE_FOLDER / f"{name}.jinja").read_text()
    # With R1's template TRL drops a call whose content is empty, and Tapestry keeps it.
    if "tool_calls" in template and name != "deepseek_r1_distill":
        return PLAIN_ROWS + TOOL_ROWS
    return PLAIN_ROWS


def summarise(ids: Sequence[int], is_target: Sequence[int], tokenizer: Any) -> dict[str, Any]:
    """Return the text of the targets, and a digest that covers all tokens and the position of the targets."""
    targets = []
    layout = []
    for is_learnt, run in groupby(zip(ids, is_target, strict=True), key=lambda pair: bool(pair[1])):
        run_ids = [token for token, _ in run]
        if is_learnt:
            targets.append(tokenizer.decode(run_ids))
        tokens = " ".join(tokenizer.convert_ids_to_tokens(run_ids))
        layout.append((is_learnt, _DATE.sub("DATE", tokens)))
    digest = hashlib.sha256(json.dumps(layout).encode()).hexdigest()
    return {"targets": targets, "digest": digest[:16]}


def _targets_of_trl(name: str, folder: Path) -> list[dict[str, Any] | None]:
    """Return a summary for each conversation, or None where the template refuses it."""
    from trl.chat_template_utils import get_training_chat_template

    tokenizer: Any = AutoTokenizer.from_pretrained(write_trl_tokenizer(name, folder))
    training_template = get_training_chat_template(tokenizer)
    summaries: list[dict[str, Any] | None] = []
    for row in rows_for(name):
        try:
            encoded = tokenizer.apply_chat_template(
                row["messages"],
                tools=row.get("tools"),
                chat_template=training_template,
                return_assistant_tokens_mask=True,
            )
        except TemplateError:
            summaries.append(None)
        else:
            summaries.append(summarise(encoded["input_ids"], encoded["assistant_masks"], tokenizer))
    return summaries


def main() -> None:
    if version("trl") != "1.16.0":
        raise SystemExit(__doc__)
    replaced = [
        name
        for name in TEMPLATE_NAMES
        if (_TEMPLATE_FOLDER / f"{name}_training.jinja").exists() and name not in IMAGE_TEMPLATES
    ]
    with tempfile.TemporaryDirectory() as scratch:
        targets = {name: _targets_of_trl(name, Path(scratch, name)) for name in replaced}
    lines = [f"{json.dumps(name)}: {json.dumps(summaries)}" for name, summaries in targets.items()]
    TARGETS_FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
