"""Asks a founder which swarm a run is planned for."""

from typing import Annotated

from peers.founding.options import RunOptions, option

_PANEL = "The expected swarm"
PeersOption = Annotated[int | None, option(_PANEL, "N", "Machines that will train.", min=1)]
TflopsOption = Annotated[float | None, option(_PANEL, "X", "The speed of one in training.")]


def asked(options: RunOptions) -> RunOptions:
    return options
