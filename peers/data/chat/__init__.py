"""Conversations: read from rows in the usual layouts, and turned into tokens whose answers are the targets."""

from peers.data.chat.layouts import conversation_of, conversations, holds_conversations
from peers.data.chat.model_check import ModelCheck
from peers.data.chat.tally import Cause, ConversationTally
from peers.data.chat.template import ChatTemplate
from peers.data.chat.turns import Conversation, Tokens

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
