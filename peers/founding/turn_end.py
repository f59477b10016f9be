"""Checks that an adopted model will be able to end its answers.

Two things can prevent that: a chat template that ends an answer with no special token, and an end token that a frozen
model has never learnt to predict.
"""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from peers.data.chat import ChatTemplate, Conversation
from peers.data.chat.source import TEMPLATE_NAME, read_source
from peers.data.chat.stops import stop_tokens
from peers.data.tokenizer import copy_tokenizer, read_text_file
from peers.data.tokens import read_tokenizer
from peers.models import locate
from swarm.errors import ModelError, UsageError
from swarm.text.escaping import printable

if TYPE_CHECKING:
    from torch import Tensor

_PLAIN_TEMPLATE = (
    "{% for turn in messages %}{{ turn.role + ':\\n' + turn.content }}"
    "{% if turn.role == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant:\\n' }}{% endif %}"
)
"""The template of `--chat-template plain`, which uses only tokens that a base model knows."""
_ANY_LENGTH = 2**20
_TRIAL_CONVERSATION = Conversation(({"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}), (1,))
_MIN_RELATIVE_DISTANCE = 0.07
"""How far a learnt token's row of the output layer is at least from the nearest other row, relative to the median row.

For <|im_end|> this ratio is 0.016 in SmolLM2-135M, which never learnt the token, and 0.15 after instruction tuning.
"""
_ROWS_AT_ONCE = 1024


@contextmanager
def prepare_tokenizer(model: Path, chat_template: Path | None) -> Generator[Path]:
    """Yield the folder of a model's tokenizer, or with `chat_template`, a temporary copy that has this template.

    Raises:
        UsageError: There is no such template, or the model cannot use it.
        ModelError: A model cannot be fetched or read.
    """
    tokenizer = locate.resolve(model, weights=False).folder
    if chat_template is None:
        yield tokenizer
        return

    text = _read_template(chat_template, tokenizer)
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        copy_tokenizer(tokenizer, folder)
        (folder / TEMPLATE_NAME).write_bytes(text.encode())

        try:
            template = ChatTemplate(folder)
            encoded = template.encode(_TRIAL_CONVERSATION, _ANY_LENGTH)
            end_token = None if encoded is None else template.end_of_turn()
        except ModelError as error:
            raise UsageError(f"--chat-template {chat_template}: {error}".replace(temporary, str(model))) from None
        if end_token is None:
            raise UsageError(
                f"--chat-template: {chat_template} ends an answer with no special token of {model}, so the model could "
                "never stop: give --chat-template plain, or a template that writes {{ eos_token }} behind each answer"
            )
        yield folder


def _read_template(source: Path, tokenizer: Path) -> str:
    """Return the template that `--chat-template` names: a Jinja file, the word `plain`, or another model."""
    if source.suffix == ".json":
        raise UsageError(f"--chat-template takes a Jinja file or a model: give the folder that holds {source.name}")

    if source.is_file():
        text = read_text_file(source)
    elif source == Path("plain") and not read_source(source).template:
        has_bos = read_tokenizer(tokenizer).bos is not None
        text = "{{ bos_token }}" + _PLAIN_TEMPLATE if has_bos else _PLAIN_TEMPLATE
    else:
        text = read_source(locate.resolve(source, weights=False).folder).template

    if not text.strip():
        raise UsageError(f"--chat-template: {source} has no chat template: give a Jinja file, or a model that has one")
    return text


def end_token_warnings(tokenizer: Path, head_VD: "Tensor", *, has_corpus: bool) -> list[str]:
    """Return a warning if a frozen output layer cannot choose the token that ends an answer. No adapter changes it."""
    # The first token ends a text. The last one ends an answer, and may be the same.
    end_tokens = stop_tokens(tokenizer)
    if not end_tokens or is_learnt(end_tokens[-1], head_VD):
        return []

    remedy = "adopt an instruction-tuned model, or leave --lora out"
    if is_learnt(end_tokens[0], head_VD):
        again = "pack the corpus and found the run again, both" if has_corpus else "found the run again"
        remedy = f"{again} with `--chat-template plain`, whose end token the model knows; or {remedy}"
    token = printable(read_tokenizer(tokenizer).tokenizer.id_to_token(end_tokens[-1]) or "")
    return [f"answers end with {token}, which the frozen model never learnt, so the tuned model may not stop: {remedy}"]


def is_learnt(token: int, head_VD: "Tensor") -> bool:
    """Return whether the output layer (vocabulary V by width D) has been trained to predict a token.

    Tokens that were never a target all got the same updates, so their rows are close together. Tokens that were added
    later have zeros or the mean row. A token counts as learnt if its row is far from all of these.
    """
    import torch

    from peers.models.mapped import forget_pages

    if token >= len(head_VD):
        return False

    row_D = head_VD[token].float()
    mean_D = torch.zeros_like(row_D)
    distances_V = torch.empty(len(head_VD))
    for rows_vD, distances_v in zip(head_VD.split(_ROWS_AT_ONCE), distances_V.split(_ROWS_AT_ONCE), strict=True):
        distances_v[:] = (rows_vD - row_D).norm(dim=1)
        mean_D += rows_vD.float().sum(0) / len(head_VD)
        forget_pages(rows_vD)

    # The row's distance to itself is zero, so its slot takes the distance to zeros or to the mean instead.
    distances_V[token] = torch.minimum(row_D.norm(), row_D.dist(mean_D))
    return bool(distances_V.min() > _MIN_RELATIVE_DISTANCE * distances_V.median())
