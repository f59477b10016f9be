"""A network inside one process, under virtual time, for the simulated tests and `tapestry bench home`."""

from benchmarks.memory_network.dht import MemoryDHT, MemoryDHTView
from benchmarks.memory_network.streams import Link, MemoryNetwork, MemoryTransport, StreamEnd
from benchmarks.memory_network.virtual_time import VirtualDeadlockError, VirtualTimeLoop, run_virtual

__all__ = [
    "StreamEnd",
    "Link",
    "MemoryDHT",
    "MemoryNetwork",
    "MemoryTransport",
    "VirtualDeadlockError",
    "VirtualTimeLoop",
    "run_virtual",
]

MemoryDirectoryView, _End = MemoryDHTView, StreamEnd
"""For scripts written against 0.8."""
