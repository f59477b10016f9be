"""Plans a batch's passages: as few as have room for the layers' inputs, which the backward pass needs again."""

from dataclasses import dataclass

IN_USE = 3
"""Hidden states that every sequence of a passage has on the device: a layer's input, the next one's, and a gradient."""


@dataclass(frozen=True)
class StreamingPlan:
    at_once: int
    """The micro-batches of one passage."""
    on_host: int
    """The layers whose inputs wait in host memory: the first ones, which wait longest."""


def plan(micro_batches: int, layers: int, input_bytes: int, device_bytes: int, host_bytes: int) -> StreamingPlan:
    """Passages of about equal size. One micro-batch is planned even if it has no room.

    Args:
        input_bytes: one micro-batch's input of one layer.
        device_bytes: the room for inputs on the device.
        host_bytes: the room for those that the device cannot keep.
    """

    def beyond_device(at_once: int) -> int:
        return max(0, layers + IN_USE - device_bytes // (at_once * input_bytes))

    def most_on_host(at_once: int) -> int:
        return min(layers, host_bytes // (at_once * input_bytes))

    most = next((each for each in range(micro_batches, 1, -1) if beyond_device(each) <= most_on_host(each)), 1)
    passages = -(-micro_batches // most)
    at_once = -(-micro_batches // passages)
    return StreamingPlan(at_once, min(beyond_device(at_once), most_on_host(at_once)))
