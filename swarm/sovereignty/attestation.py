"""A hook for verifying that a trainer runs in a hardware enclave. Without a verifier, it always refuses.

Data with `privacy = "enclave"` may be trained on only if a `Verifier` accepts the trainer's quote. Tapestry includes no
verifier and produces no quotes, because operators must decide which hardware and root keys to trust. A check that only
pretended to verify would be worse than none.
"""

from dataclasses import dataclass
from typing import Protocol

MAX_QUOTE_BYTES = 65_536
NONCE_BYTES = 32


@dataclass(frozen=True)
class Quote:
    """Signed evidence by a processor about the program that it runs."""

    kind: str
    """The kind of hardware, such as "sev-snp" or "tdx"."""
    evidence: bytes
    """The evidence exactly as the hardware produced it."""
    nonce: bytes
    """The challenge that the quote must contain, so that an old quote cannot be replayed."""


@dataclass(frozen=True)
class Attested:
    """The outcome for a quote that is valid until `expires`."""

    measurement: str
    """Hex digest of the program in the enclave."""
    expires: int
    """Unix seconds."""


@dataclass(frozen=True)
class Refused:
    """The outcome if the trainer may not use the data, with an explanation for people."""

    reason: str


class Verifier(Protocol):
    """A checker of quotes from one kind of hardware, written and configured by the operators who trust it."""

    def verify(self, quote: Quote, now_s: float) -> Attested | Refused: ...


def attest(quote: Quote | None, verifier: Verifier | None, now_s: float) -> Attested | Refused:
    """Decide whether a trainer's quote shows that it currently runs in an enclave which the verifier accepts."""
    if verifier is None:
        return Refused('privacy = "enclave" needs an attestation verifier, and none is configured')
    if quote is None:
        return Refused("the trainer showed no quote")
    if len(quote.evidence) > MAX_QUOTE_BYTES or len(quote.nonce) != NONCE_BYTES:
        return Refused("the quote is too long, or its nonce is not the challenge's length")

    answer = verifier.verify(quote, now_s)
    if isinstance(answer, Attested) and answer.expires <= now_s:
        return Refused("the attestation has expired")
    return answer
