"""Alters any field of any frame, and invents frames, by walking their types.

A frame is a tree: its fields may be structures, tuples, signed statements, or bytes that encode another frame. One
alteration changes one node of that tree, and then restores the signatures above it that a faulty peer can make. Random
bytes would be refused by the first check that they meet, so most new values are plausible ones: a neighbouring number,
another attempt's ballot, or whatever the same field held in another frame.
"""

import math
import random
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec
from msgspec.structs import FieldInfo, replace

from swarm.chain.records import value_digest
from swarm.chain.roster import result_digest
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.exact_mean import data_digest
from tests.simulated.swarm_helpers import frame_kind

_REMEMBERED = 12
"""How many recent values are kept of each field."""
_EXTREME_INTEGERS = (0, 1, -1, 8, 2**16, 2**31, 2**40, 2**40 + 1, 2**43, 2**63 - 1, 2**64 - 1, -(2**63))
_EXTREME_FLOATS = (0.0, -1.0, 1e-30, 1e-3, 1e3, 1e12, 1e38, 1e300, math.inf, -math.inf, math.nan)
_NESTED_WEIGHT = 4
"""How much more often a field with fields of its own is chosen than a plain one."""
_FRAME_TYPES = {kind.__name__: kind for kind in wire.Frame.__subclasses__()}


def decode_any(data: bytes) -> wire.Frame | None:
    """Decode a frame, a statement or a value of any type. Return None if the bytes are something else."""
    is_short_map = data[:1] >= b"\x80" and data[:1] <= b"\x8f"
    if not is_short_map and data[:1] != b"\xde":
        return None
    try:
        return wire.decode(data, _FRAME_TYPES[frame_kind(data)])
    except msgspec.DecodeError, ProtocolError, KeyError, UnicodeDecodeError:
        return None


@cache
def _fields(kind: type[msgspec.Struct]) -> tuple[FieldInfo, ...]:
    return msgspec.structs.fields(kind)


class Mutator:
    """Alters and invents frames. Every method takes its own generator, so that a caller can repeat an alteration.

    Args:
        keys: The keys of the faulty peers.
        peers: All peers of the run.
        ballots: Returns the valid ballots around the current attempt.
    """

    def __init__(
        self, keys: Mapping[PeerId, Identity], peers: Sequence[PeerId], ballots: Callable[[], Sequence[wire.Ballot]]
    ) -> None:
        self._keys = keys
        self._peers = peers
        self._ballots = ballots
        self._seen = defaultdict[object, deque[Any]](lambda: deque(maxlen=_REMEMBERED))
        """Recent values, both by their field's name and type, and by their type alone."""
        self._statements = defaultdict[type, deque[wire.Sealed]](lambda: deque(maxlen=_REMEMBERED))

    # --- learning -----------------------------------------------------------------------------------------------------

    def learn(self, struct: msgspec.Struct) -> None:
        """Remember the values in a frame, for use in others."""
        for field in _fields(type(struct)):
            value = getattr(struct, field.name)
            for key in ((field.name, field.type), field.type):
                if value not in self._seen[key]:
                    self._seen[key].append(value)
            self._learn_nested(value[-1] if isinstance(value, tuple) and value else value)

    def _learn_nested(self, value: object) -> None:
        if isinstance(value, wire.Sealed):
            statement = decode_any(value.payload)
            if statement is not None and value not in self._statements[type(statement)]:
                self._statements[type(statement)].append(value)
                self.learn(statement)
        elif isinstance(value, bytes):
            nested = decode_any(value)
            if nested is not None:
                self.learn(nested)

    # --- altering -----------------------------------------------------------------------------------------------------

    def alter[S: msgspec.Struct](self, struct: S, rng: random.Random) -> S:
        """Return a frame or another structure with one change somewhere inside."""
        fields = _fields(type(struct))
        if not fields:
            return struct
        weights = [_NESTED_WEIGHT if _is_nested(getattr(struct, field.name)) else 1 for field in fields]
        field = rng.choices(fields, weights)[0]
        value = self._alter_value(getattr(struct, field.name), field.name, field.type, rng)
        altered = replace(struct, **{field.name: value})
        return self._sign_again(altered) if field.name in ("value", "data", "contributors") else altered

    def _alter_value(self, value: Any, name: str, annotation: Any, rng: random.Random) -> Any:
        if isinstance(value, bool):
            return not value
        if value is None or rng.random() < 0.2:
            return self.invent(annotation, rng, name)
        match value:
            case int():
                nearby = (value - 1, value + 1, value + rng.randint(2, 9), value * 16, value // 2)
                return min(max(rng.choice(rng.choice((nearby, _EXTREME_INTEGERS))), -(2**63)), 2**64 - 1)
            case float():
                return rng.choice(rng.choice(((value / 2, value * 1.01, value * 3, value + 1), _EXTREME_FLOATS)))
            case str():
                return rng.choice(("", value + "x", self.invent(annotation, rng, name)))
            case bytes():
                nested = decode_any(value)
                if nested is not None and rng.random() < 0.9:
                    return wire.encode(self.alter(nested, rng))
                return _alter_bytes(value, rng)
            case memoryview():
                return memoryview(_alter_bytes(bytes(value), rng))
            case tuple():
                return self._alter_tuple(value, name, annotation, rng)
            case wire.Sealed():
                return self._alter_sealed(value, rng)
            case wire.Ballot() if rng.random() < 0.6:
                return self.invent(wire.Ballot, rng)
            case _:
                return self.alter(value, rng)

    def _alter_tuple(self, items: tuple[Any, ...], name: str, annotation: Any, rng: random.Random) -> tuple[Any, ...]:
        item_types = get_args(annotation)
        position = rng.randrange(max(1, len(items)))
        before = items[:position]
        after = items[position + 1 :]
        if Ellipsis not in item_types:  # a pair, or the like
            return (*before, self._alter_value(items[position], name, item_types[position], rng), *after)
        if not items:
            return tuple(self.invent(item_types[0], rng, name) for _ in range(rng.randint(1, 3)))

        match rng.choice(("alter", "alter", "remove", "remove", "repeat", "add", "reverse", "clear")):
            case "alter":
                return (*before, self._alter_value(items[position], name, item_types[0], rng), *after)
            case "remove":
                return (*before, *after)
            case "repeat":
                return (items[position],) * rng.choice((len(items), len(items) + 1, 50))
            case "add":
                return (*items, self.invent(item_types[0], rng, name))
            case "reverse":
                return items[::-1]
            case _:
                return ()

    def _alter_sealed(self, signed: wire.Sealed, rng: random.Random) -> wire.Sealed:
        statement = decode_any(signed.payload)
        choice = rng.random()
        if statement is None or choice < 0.05:
            return self.alter(signed, rng)
        if choice < 0.2 and self._statements[type(statement)]:
            return rng.choice(self._statements[type(statement)])

        altered = self.alter(statement, rng)
        if signed.author in self._keys:
            return wire.seal(self._keys[signed.author], altered)
        # An honest peer's signature cannot be made. Either leave it in place, or sign under a faulty peer's own name.
        if choice < 0.6:
            return replace(signed, payload=wire.encode(altered))
        return wire.seal(rng.choice(list(self._keys.values())), rng.choice((statement, altered)))

    def _sign_again(self, frame: Any) -> Any:
        """Return a frame whose statement names its altered content, if a faulty peer has signed that statement."""
        match frame:
            case wire.Propose() | wire.AskEndorsement() | wire.AskVote():
                return replace(frame, proposal=self._restate(frame.proposal, "value_digest", value_digest(frame.value)))
            case wire.Part() if frame.sent is not None:
                return replace(frame, sent=self._restate(frame.sent, "digest", data_digest(frame.data)))
            case wire.Sum() | wire.ChunkResult() if frame.made is not None:
                digest = result_digest(frame.contributors, frame.data)
                return replace(frame, made=self._restate(frame.made, "digest", digest))
            case _:
                return frame

    def _restate(self, signed: wire.Sealed, name: str, digest: bytes) -> wire.Sealed:
        statement = decode_any(signed.payload)
        if statement is None or signed.author not in self._keys or not hasattr(statement, name):
            return signed
        return wire.seal(self._keys[signed.author], replace(statement, **{name: digest}))

    # --- inventing ----------------------------------------------------------------------------------------------------

    def invent(self, annotation: Any, rng: random.Random, name: str = "") -> Any:
        """Return a value of a type, preferably one that a field of this name has recently had."""
        if annotation is wire.Ballot:
            return rng.choice(self._ballots())
        seen = self._seen[name, annotation]
        if seen and rng.random() < 0.8:
            return seen[-1] if rng.random() < 0.6 else rng.choice(seen)

        origin = get_origin(annotation)
        arguments = get_args(annotation)
        if origin in (Union, UnionType):
            return self.invent(rng.choice(arguments), rng, name)
        if origin is Annotated:
            return self.invent(arguments[0], rng, name)
        if origin is Literal:
            return rng.choice(arguments)
        if origin is tuple:
            item_types = arguments[:1] * rng.randint(0, 3) if Ellipsis in arguments else arguments
            return tuple(self.invent(item_type, rng) for item_type in item_types)
        if annotation is wire.Sealed and any(self._statements.values()):
            # Owners' statements are the ones with which a peer can accuse another.
            any_kind = rng.choice([statements for statements in self._statements.values() if statements])
            return rng.choice(rng.choice((any_kind, self._statements[wire.MeanMade] or any_kind)))
        if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
            return annotation(**{field.name: self.invent(field.type, rng, field.name) for field in _fields(annotation)})
        return self._invent_plain(annotation, rng)

    def _invent_plain(self, annotation: Any, rng: random.Random) -> Any:
        choices: dict[object, Sequence[Any]] = {
            NoneType: (None,),
            bool: (False, True),
            int: (*range(12), *_EXTREME_INTEGERS),
            float: _EXTREME_FLOATS,
            PeerId: self._peers,
            str: ("", "halted", "leaving", "training", "auxiliary", "forming", "ahead", "not_needed", *self._seen[str]),
            bytes: (b"", bytes(32), *self._seen[bytes]),
            memoryview: (memoryview(b""), *self._seen[memoryview]),
        }
        return rng.choice(choices.get(annotation, (None,)))


def _is_nested(value: object) -> bool:
    is_encoded_frame = isinstance(value, bytes) and decode_any(value) is not None
    return is_encoded_frame or isinstance(value, wire.Sealed | memoryview) or (isinstance(value, tuple) and bool(value))


def _alter_bytes(data: bytes, rng: random.Random) -> bytes:
    """Alter a digest, a bitmap or an encoded chunk. Most alterations keep the length."""
    if not data:
        return rng.randbytes(rng.choice((1, 32)))
    position = rng.choice((0, min(1, len(data) - 1), rng.randrange(len(data))))  # a chunk begins with its scales
    flipped = data[:position] + bytes([data[position] ^ (1 << rng.randrange(8))]) + data[position + 1 :]
    half = len(data) // 2
    same_length = (flipped, flipped, flipped, bytes(len(data)), b"\xff" * len(data), data[:half] + data[half:][::-1])
    return rng.choice((*same_length, rng.randbytes(len(data)), data[:-1], data + b"\0", b""))
