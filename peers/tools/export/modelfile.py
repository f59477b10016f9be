"""Writes the Modelfile with which `ollama create` imports a GGUF file, so that the model answers as in `sample`.

Ollama up to 0.24 does not render the Jinja template in a GGUF. It takes the most similar of its own templates, or sends
the bare text if none is close. It also has its own defaults for sampling. The Modelfile therefore states all of that.
"""

import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gguf import Keys, TokenType

from peers.data.chat import ChatTemplate
from peers.models.chatting import is_chat_model
from peers.tools.export.gguf_file import GgufSummary
from peers.tools.export.ollama_template import translate_template
from swarm.errors import ModelError
from swarm.text.escaping import shell_word

MODELFILE_NAME = "Modelfile"
_SAMPLING = {
    "temperature": (Keys.General.SAMPLING_TEMP, 1.0),
    "top_k": (Keys.General.SAMPLING_TOP_K, 50),
    "top_p": (Keys.General.SAMPLING_TOP_P, 1.0),
    "min_p": (Keys.General.SAMPLING_MIN_P, 0.0),
    "repeat_penalty": (Keys.General.SAMPLING_PENALTY_REPEAT, 1.0),
}
"""Each of Ollama's parameters, with its key in the GGUF and the default of transformers."""
_BARE_TEXT = "{{ .Prompt }}"
_UNTRANSLATED = (
    "the chat template cannot be written as a Go template, so the Modelfile has none, and Ollama 0.24 and older would "
    "prompt the model wrongly. Serve the GGUF with llama-server, which reads the template in it"
)


def write_modelfile(model_folder: Path, gguf_file: Path, summary: GgufSummary) -> list[str]:
    """Write the Modelfile beside a GGUF, and return warnings about what it cannot express. Raises OSError.

    Args:
        model_folder: the folder that the GGUF was made from.
    """
    metadata = summary.metadata
    template, warnings = _choose_template(model_folder, metadata)
    lines = [f"FROM ./{gguf_file.name}"]
    if template is not None:
        lines.append(f'TEMPLATE """{template}"""')

    for text in _stop_texts(metadata, summary.stops):
        # A Modelfile has no escapes, and its parser drops what is not printable.
        if text.isprintable() and '"' not in text:
            lines.append(f'PARAMETER stop "{text}"')
        else:
            warnings.append(f"the stop token {text!a} cannot be written in a Modelfile")
    lines += [f"PARAMETER {name} {metadata.get(key, default)}" for name, (key, default) in _SAMPLING.items()]

    comments = [f"# Note: {warning}." for warning in warnings]
    text = "\n".join([*comments, *lines, ""])
    # Windows' own line ends would become part of the chat template.
    gguf_file.with_name(MODELFILE_NAME).write_text(text, encoding="utf-8", newline="\n")
    return warnings


def _choose_template(folder: Path, metadata: Mapping[str, Any]) -> tuple[str | None, list[str]]:
    """Return the Go template, or None if there can be none, and the warnings about it."""
    added_bos = ""
    if metadata[Keys.Tokenizer.ADD_BOS]:
        added_bos = metadata[Keys.Tokenizer.LIST][metadata[Keys.Tokenizer.BOS_ID]]
    try:
        if not is_chat_model(folder):
            return _BARE_TEXT, []
        translation = translate_template(ChatTemplate(folder).renderer, added_bos)
    except ModelError:  # the template is no valid Jinja, or exceeds a limit
        translation = None
    if translation is None:
        return None, [_UNTRANSLATED]
    return translation.template, [f"in Ollama, {difference}" for difference in translation.differences]


def _stop_texts(metadata: Mapping[str, Any], stops: Sequence[int]) -> list[str]:
    """Return the texts of the special stop tokens. That of an ordinary token would also match inside other words."""
    texts = metadata[Keys.Tokenizer.LIST]
    types = metadata[Keys.Tokenizer.TOKEN_TYPE]
    special_types = (TokenType.CONTROL, TokenType.USER_DEFINED)
    return [texts[token] for token in dict.fromkeys(stops) if 0 <= token < len(texts) and types[token] in special_types]


def serving_line(gguf_file: Path) -> str:
    """Return the line with the command that gives a prompt for an exported GGUF."""
    modelfile = gguf_file.with_name(MODELFILE_NAME)
    if not re.search(r"^TEMPLATE ", modelfile.read_text(encoding="utf-8"), re.MULTILINE):
        return f"to serve it with llama.cpp: llama-server -m {shell_word(gguf_file)}"
    name = re.sub(r"[^a-z0-9]+", "-", gguf_file.stem.lower()).strip("-") or "model"
    then = ";" if sys.platform == "win32" else " &&"  # The PowerShell that comes with Windows has no `&&`.
    return f"to run it in Ollama: ollama create {name} -f {shell_word(modelfile)}{then} ollama run {name}"
