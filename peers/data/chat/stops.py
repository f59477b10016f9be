"""Lists the tokens at which generation stops, both in `tapestry sample` and in every model that Tapestry exports."""

from contextlib import suppress
from pathlib import Path
from typing import cast

from peers.data.chat.template import ChatTemplate
from peers.data.shards.vocabulary import read_vocabulary
from swarm.errors import ModelError


def stop_tokens(tokenizer: Path, configured: object = None) -> list[int]:
    """Return the configured stop tokens, followed by those with which training ends a document and an answer.

    A base model's settings lack the token that ends an answer, even if the model has a chat template.

    Args:
        tokenizer: the tokenizer's folder.
        configured: the value of `eos_token_id` in the model's settings, which is a token, a list of tokens or None.
    """
    tokens = [*cast(list[object], configured)] if isinstance(configured, list) else [configured]
    with suppress(ModelError):  # nothing was trained with a tokenizer or a template that is missing or unusable
        _, boundary = read_vocabulary(tokenizer)
        tokens.append(boundary)
        tokens.append(ChatTemplate(tokenizer).end_of_turn())
    return list(dict.fromkeys(token for token in tokens if isinstance(token, int)))
