"""A stand-in for a model with a chat template."""

from itertools import groupby
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from peers.data.chat import ChatTemplate, Conversation, ConversationTally, Tokens, conversation_of
from tests.unit.peers.models.chat_tokenizers import CHATML

MARKED = CHATML.replace(
    "{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}",
    "{{ '<|im_start|>' + m.role + '\\n' }}{% if m.role == 'assistant' %}{% generation %}{{ m.content }}<|im_end|>"
    "{% endgeneration %}{% else %}{{ m.content }}<|im_end|>{% endif %}{{ '\\n' }}",
)


class Model:
    def __init__(self, folder: Path) -> None:
        self.template = ChatTemplate(folder)
        self.tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        self.tally = ConversationTally()

    def encode(self, row: Any, longest: int = 10_000) -> Tokens | None:
        conversation = conversation_of(row if isinstance(row, dict) else {"messages": row}, "row 1")
        assert isinstance(conversation, Conversation)
        return self.template.encode(conversation, longest, self.tally)

    def text(self, ids: list[int]) -> str:
        return self.tokenizer.decode(ids, skip_special_tokens=False)

    def targets(self, row: Any, longest: int = 10_000) -> list[str]:
        tokens = self.encode(row, longest)
        assert tokens is not None
        assert len(tokens.ids) <= longest
        runs = groupby(zip(tokens.ids, tokens.is_target, strict=True), key=lambda pair: pair[1])
        return [self.text([token for token, _ in run]) for is_target, run in runs if is_target]
