"""Sees that a model can end its answers: tries a founder's chat template, and finds end tokens that were not learnt."""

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

_PLAIN = (
    "{% for turn in messages %}{{ turn.role + ':\\n' + turn.content }}"
    "{% if turn.role == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant:\\n' }}{% endif %}"
)
"""It has only tokens that a base model knows."""
_ANY_LENGTH = 2**20
_TRIAL = Conversation(({"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}), (1,))
_NEAR = 0.07
"""Of the median distance. The row nearest to <|im_end|> lies at 0.016 in SmolLM2-135M, and at 0.15 once it is tuned."""
_ROWS_AT_ONCE = 1024


@contextmanager
def prepare_tokenizer(model: Path, typed: Path | None) -> Generator[Path]:
    """A folder with a model's tokenizer, and with the template of `--chat-template` if one was typed.

    Raises:
        UsageError: there is no such template, or the model cannot use it.
        ModelError: a model cannot be fetched or read.
    """
    tokenizer = locate.resolve(model, weights=False).folder
    if typed is None:
        yield tokenizer
        return
    if typed.suffix == ".json":
        raise UsageError(f"--chat-template takes a Jinja file or a model: give the folder that holds {typed.name}")
    if typed.is_file():
        text = read_text_file(typed)
    elif typed == Path("plain") and not read_source(typed).template:
        text = "{{ bos_token }}" * (read_tokenizer(tokenizer).bos is not None) + _PLAIN
    else:
        text = read_source(locate.resolve(typed, weights=False).folder).template
    if not text.strip():
        raise UsageError(f"--chat-template: {typed} has no chat template: give a Jinja file, or a model that has one")
    with TemporaryDirectory() as name:
        folder = Path(name)
        copy_tokenizer(tokenizer, folder)
        (folder / TEMPLATE_NAME).write_bytes(text.encode())
        try:
            template = ChatTemplate(folder)
            end = None if template.encode(_TRIAL, _ANY_LENGTH) is None else template.end_of_turn()
        except ModelError as error:
            raise UsageError(f"--chat-template {typed}: {error}".replace(name, str(model))) from None
        if end is None:
            raise UsageError(
                f"--chat-template: {typed} ends an answer with no special token of {model}, so the model could never "
                "stop: give --chat-template plain, or a template that writes {{ eos_token }} behind each answer"
            )
        yield folder


def end_token_warnings(tokenizer: Path, head_VD: "Tensor", *, has_corpus: bool) -> list[str]:
    """A warning if a frozen head cannot choose the token that ends an answer. No adapter changes the head."""
    ends = stop_tokens(tokenizer)  # of a text, and of an answer if that is another
    if not ends or is_learnt(ends[-1], head_VD):
        return []
    remedy = "adopt an instruction-tuned model, or leave --lora out"
    if is_learnt(ends[0], head_VD):
        again = "pack the corpus and found the run again, both" if has_corpus else "found the run again"
        remedy = f"{again} with `--chat-template plain`, whose end token the model knows; or {remedy}"
    token = printable(read_tokenizer(tokenizer).tokenizer.id_to_token(ends[-1]) or "")
    return [f"answers end with {token}, which the frozen model never learnt, so the tuned model may not stop: {remedy}"]


def is_learnt(token: int, head_VD: "Tensor") -> bool:
    """Tokens that were never a target got the same updates. Those that were added later have zeros or the mean."""
    import torch

    from peers.models.mapped import forget_pages

    if token >= len(head_VD):
        return False
    row_D = head_VD[token].float()
    mean_D, distances_V = torch.zeros_like(row_D), torch.empty(len(head_VD))
    for rows_vD, distances_v in zip(head_VD.split(_ROWS_AT_ONCE), distances_V.split(_ROWS_AT_ONCE), strict=True):
        distances_v[:] = (rows_vD - row_D).norm(dim=1)
        mean_D += rows_vD.float().sum(0) / len(head_VD)
        forget_pages(rows_vD)
    distances_V[token] = torch.minimum(row_D.norm(), row_D.dist(mean_D))
    return bool(distances_V.min() > _NEAR * distances_V.median())
