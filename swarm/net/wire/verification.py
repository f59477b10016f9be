"""Defines the frames and statements with which voters verify a round's means, under `reduce.verified`.

A sender signs each *part*, a chunk of its update (`PartSent`). An owner signs each mean (`MeanMade`) together with the
digest of an `InputList`, which says how the mean follows from signed *inputs*: parts, and the sums of other groups. A
voter asks for the inputs of a few means (`GetInputs`), and computes those means again.
"""

import msgspec

from swarm.net.wire.frame import Frame, Sealed


class PartSent(Frame, frozen=True):
    """A sender's statement that the bytes with this digest are its part of a chunk, under one roster."""

    run_id: str
    roster: bytes
    chunk: int
    digest: bytes


class ListedInput(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One input of a mean, without its values."""

    statement: Sealed
    """The `PartSent` of a part, or the `MeanMade` of a sum."""
    contributors: bytes
    """The bitmap of the peers in a sum. It is empty for a part."""
    factor: float
    """The factor by which the guards have scaled the input down, or 1."""


class InputList(Frame, frozen=True):
    """Everything that determines the bytes of one mean. Values that are long appear only as their digests."""

    inputs: tuple[ListedInput, ...]
    carried_error: bytes = b""
    """The digest of the encoded error from earlier rounds that an auxiliary peer has added to the mean, if any."""
    scale: float = 1.0
    """The factor that has brought the mean within the round's limit."""
    self_masks: bytes = b""
    """The digest of the encoded `SelfMasks`, if the owner has unmasked a secure sum."""


class SelfMasks(Frame, frozen=True):
    """The signed `SelfMask` of every peer in a masking group."""

    statements: tuple[Sealed, ...]


class GetInputs(Frame, frozen=True):
    """Asks for the inputs of a mean, from its owner or from a peer that has accused that owner.

    The answer is `Refusal`, or `InputListIs`. If the asking peer may read the inputs, one `InputData` follows for each
    digest in that list which is not in `held`, in order.
    """

    roster: bytes
    chunk: int
    input_list: bytes
    """The digest of the list, as in `MeanMade.inputs`."""
    held: tuple[bytes, ...]
    """The digests of the inputs that the asking peer has itself sent, and kept."""


class InputListIs(Frame, frozen=True):
    """Delivers an encoded `InputList`."""

    data: bytes


class InputData(Frame, frozen=True):
    """Delivers the bytes that one digest in an `InputList` stands for, or a piece of an evidence file."""

    data: memoryview


class GetOwnerStatements(Frame, frozen=True):
    """Asks a leader who has signed some results in its value. The answer is `OwnerStatementsAre` or `Refusal`."""

    round: int
    value_digest: bytes
    chunks: tuple[int, ...]


class OwnerStatements(Frame, frozen=True):
    """A leader's statement that these are the owners' signed `MeanMade` for some chunks of the value that it made."""

    run_id: str
    value_digest: bytes
    chunks: tuple[int, ...]
    statements: tuple[Sealed, ...]


class OwnerStatementsAre(Frame, frozen=True):
    """Delivers a leader's signed `OwnerStatements`."""

    statement: Sealed


class Accuse(Frame, frozen=True):
    """Tells a voter that the sender has recomputed the mean with this signed `MeanMade`, and found it forged.

    It gets no answer. A voter that may read the mean's inputs asks the sender for them, and judges for itself.
    """

    statement: Sealed


class GetEvidence(Frame, frozen=True):
    """Asks a halted peer for its evidence of a committed forgery. The answer is `EvidenceFollows` or `Refusal`."""


class EvidenceFollows(Frame, frozen=True):
    """Announces an evidence file, which follows as `InputData` in pieces of 256 KiB."""

    size_bytes: int
