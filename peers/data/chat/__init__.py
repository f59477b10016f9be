"""Reads conversations from data files, and turns them into tokens of which only the answers are targets.

`files`, `layouts` and `turns` parse the many spellings of chat data into a `Conversation`. `template` renders it with
the model's chat template (`source`, `rendering`), finds the answers in the text (`answers`, `conventions`), and
tokenizes it (`controls`).
"""

from peers.data.chat.conversation import Conversation, Tokens
from peers.data.chat.files import conversations, holds_conversations
from peers.data.chat.layouts import conversation_of
from peers.data.chat.model_check import ModelCheck
from peers.data.chat.tally import Cause, ConversationTally
from peers.data.chat.template import ChatTemplate

__all__ = [
    "Cause",
    "ChatTemplate",
    "Conversation",
    "ModelCheck",
    "ConversationTally",
    "Tokens",
    "conversation_of",
    "conversations",
    "holds_conversations",
]
