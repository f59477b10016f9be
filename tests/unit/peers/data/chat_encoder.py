"""Sample chat templates, and an encoder that shows which text of a conversation a model would learn."""

from itertools import groupby
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from peers.data.chat import ChatTemplate, Conversation, ConversationTally, Tokens, conversation_of
from tests.unit.peers.models.chat_tokenizers import CHATML

CHATML_WITH_GENERATION_TAGS = CHATML.replace(
    "{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}",
    "{{ '<|im_start|>' + m.role + '\\n' }}{% if m.role == 'assistant' %}{% generation %}{{ m.content }}<|im_end|>"
    "{% endgeneration %}{% else %}{{ m.content }}<|im_end|>{% endif %}{{ '\\n' }}",
)
"""Renders the same text as `CHATML`, but marks the answers with `{% generation %}` tags."""
CHATML_WITH_TOOLS_AND_REASONING = "{{ tools | tojson }}" + CHATML.replace(
    "m.content", "(m.thinking or '') + m.content + (m.tool_calls or []) | tojson"
)
"""Renders every part of a conversation, whereas `CHATML` renders only roles and content."""


class ChatEncoder:
    """Encodes rows with the tokenizer and the chat template in a folder, and counts those that are cut or skipped."""

    def __init__(self, folder: Path) -> None:
        self.template = ChatTemplate(folder)
        self.tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        self.tally = ConversationTally()

    def encode(self, row: Any, max_tokens: int = 10_000) -> Tokens | None:
        """Return the tokens of a row or of a bare list of turns, or None if the conversation is skipped."""
        if not isinstance(row, dict):
            row = {"messages": row}
        conversation = conversation_of(row, "row 1")
        assert isinstance(conversation, Conversation)
        return self.template.encode(conversation, max_tokens, self.tally)

    def decode(self, ids: list[int]) -> str:
        return self.tokenizer.decode(ids, skip_special_tokens=False)

    def target_texts(self, row: Any, max_tokens: int = 10_000) -> list[str]:
        """Return the text of each stretch of targets, the tokens that the model learns to predict."""
        tokens = self.encode(row, max_tokens)
        assert tokens is not None
        assert len(tokens.ids) <= max_tokens

        texts = []
        for is_target, stretch in groupby(zip(tokens.ids, tokens.is_target, strict=True), key=lambda pair: pair[1]):
            if is_target:
                texts.append(self.decode([token for token, _ in stretch]))
        return texts
