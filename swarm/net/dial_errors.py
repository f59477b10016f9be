"""Puts libp2p's reports of failed connections into plain words, because they end up on a peer's screen."""

_MAX_CAUSE_LETTERS = 200
_PLAIN_CAUSES = {
    "peer id mismatch": "another peer answers at its address",
    "connection refused": "it is not running, or its port is closed",
    "no such host": "its host name is unknown",
    "no route to host": "no network route leads to it",
    "network is unreachable": "no network route leads to it",
    "no addresses": "no address of it is known",
    "no good addresses": "no address of it is known",
    "routing: not found": "no address of it is known",
    "timeout": "it does not answer in time",
    "deadline exceeded": "it does not answer in time",
    "dial backoff": "it did not answer a moment ago",
    "stream reset": "it has closed the connection",
    "connection reset": "it has closed the connection",
    "failed to dial": "it does not answer",
}
"""Maps parts of libp2p's messages to their meaning. A message covers several addresses, so the first match counts."""


def describe_dial_error(error: BaseException) -> str:
    """Return why a peer could not be reached. An unfamiliar error keeps its own words."""
    message = (str(error) or type(error).__name__).lower()
    for part, cause in _PLAIN_CAUSES.items():
        if part in message:
            return cause
    return error_line(error)


def error_line(error: BaseException) -> str:
    """Return an error's message in one line. A long one keeps its end, which is where p2pd puts the cause."""
    text = " ".join(str(error).split()) or type(error).__name__
    return text if len(text) <= _MAX_CAUSE_LETTERS else f"...{text[-_MAX_CAUSE_LETTERS:]}"
