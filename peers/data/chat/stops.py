"""The tokens at which a model stops writing: the same in `tapestry sample` and in every folder that Tapestry writes."""

from contextlib import suppress
from pathlib import Path
from typing import cast

from peers.data.chat.template import ChatTemplate
from peers.data.shards.vocabulary import read_vocabulary
from swarm.errors import ModelError


def stop_tokens(tokenizer: Path, named: object = None) -> list[int]:
    """The tokens of an `eos_token_id`, then those with which training ends a text and an answer.

    The settings of a base model lack the last one, even if the model has a chat template.
    """
    ends = [*cast(list[object], named)] if isinstance(named, list) else [named]
    with suppress(ModelError):  # nothing was trained with a tokenizer or a template that is missing or unusable
        ends.append(read_vocabulary(tokenizer)[1])
        ends.append(ChatTemplate(tokenizer).end_of_turn())
    return list(dict.fromkeys(token for token in ends if isinstance(token, int)))
