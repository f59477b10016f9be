"""A chat template that shows every part of a conversation."""

from tests.unit.peers.models.chat_tokenizers import CHATML

SHOWS_ALL = "{{ tools | tojson }}" + CHATML.replace(
    "m.content", "(m.thinking or '') + m.content + (m.tool_calls or []) | tojson"
)
