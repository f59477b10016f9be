"""Hypothesis strategies for frames, the messages that peers exchange. They are derived from the types' fields."""

from types import UnionType
from typing import Annotated, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from hypothesis import strategies as st

from swarm.chain.records import Record, Value
from swarm.net import wire


def _list_frame_types() -> tuple[type[wire.Frame], ...]:
    classes = [value for value in vars(wire).values() if isinstance(value, type)]
    wire_frames = [cls for cls in classes if issubclass(cls, wire.Frame) and cls is not wire.Frame]
    return (*wire_frames, Value, Record)


FRAME_TYPES = _list_frame_types()
UNTAGGED_TYPES = (wire.Sealed, wire.Ballot, wire.Accepted)
"""Structs that travel inside frames, and do not carry the name of their type as frames do."""
REQUEST_TYPES = get_args(wire.Request)
DECODED_TYPES = (
    *FRAME_TYPES,
    *UNTAGGED_TYPES,
    wire.Request,
    wire.LeaderFrame,
    wire.ChunkResult | wire.Missing,
    wire.RecordIs | wire.Missing,
    wire.RecordIs | wire.Missing | wire.Refusal,
    wire.StateIs | wire.Missing | wire.Refusal,
)
"""All types that some part of the program asks `wire.decode` for."""

_SCALAR_STRATEGIES = {
    int: st.integers(-(2**63), 2**64 - 1) | st.integers(0, 5),
    str: st.text(max_size=12),
    bytes: st.binary(max_size=24),
    memoryview: st.binary(max_size=24).map(memoryview),
    bool: st.booleans(),
    float: st.floats(allow_nan=False),
    type(None): st.none(),
}


def instances_of(struct_type: type[msgspec.Struct]) -> st.SearchStrategy[msgspec.Struct]:
    """Return a strategy for any value of this type, including numbers at the extremes of msgpack."""
    annotations = get_type_hints(struct_type, include_extras=True)
    field_strategies = {name: _values_of(annotation) for name, annotation in annotations.items()}
    return st.builds(struct_type, **field_strategies)


def _values_of(annotation: object) -> st.SearchStrategy:
    # A NewType, such as PeerId, has the values of the type that it wraps.
    annotation = getattr(annotation, "__supertype__", annotation)
    if annotation in _SCALAR_STRATEGIES:
        return _SCALAR_STRATEGIES[annotation]

    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin in (Union, UnionType):
        return st.one_of([_values_of(option) for option in arguments])
    if origin is Annotated:
        number_type, bounds = arguments
        numbers = {int: st.integers, float: st.floats}[number_type]
        return numbers(min_value=bounds.ge, max_value=bounds.le)
    if origin is Literal:
        return st.sampled_from(arguments)
    if origin is tuple and Ellipsis in arguments:
        return st.lists(_values_of(arguments[0]), max_size=3).map(tuple)
    if origin is tuple:
        return st.tuples(*(_values_of(item) for item in arguments))
    return instances_of(annotation)


any_frame = st.sampled_from(FRAME_TYPES + UNTAGGED_TYPES).flatmap(instances_of)
encoded_frames = any_frame.map(msgspec.msgpack.encode)


@st.composite
def damaged_frames(draw: st.DrawFn) -> bytes:
    """Draw an encoded frame with a few bytes changed, cut out, inserted, repeated or taken from another frame."""
    data = bytearray(draw(encoded_frames))
    for _ in range(draw(st.integers(1, 4))):
        start = draw(st.integers(0, len(data)))
        end = draw(st.integers(start, len(data)))
        match draw(st.sampled_from(("flip", "cut", "insert", "splice", "repeat"))):
            case "flip" if start < len(data):
                data[start] ^= draw(st.integers(1, 255))
            case "cut":
                del data[start:end]
            case "insert":
                data[start:start] = draw(st.binary(min_size=1, max_size=6))
            case "splice":
                data[start:end] = draw(encoded_frames)[start:end]
            case "repeat":
                data[start:start] = data[start:end]
    return bytes(data)
