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

# Scripts that were written against release 0.8 import these names.
MemoryDirectoryView = MemoryDHTView
_End = StreamEnd
