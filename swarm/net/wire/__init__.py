"""All frames that peers exchange: typed msgpack, each with a maximum size. Numbers are checked where they are used.

A stream begins with `Hello`, then one request. The docstring of each request lists its answers. Statements that others
must be able to check later travel inside `Sealed`. It holds the exact bytes that were signed, so verifying needs no
re-encoding.
"""

from swarm.net.wire.answers import *
from swarm.net.wire.codec import *
from swarm.net.wire.frame import *
from swarm.net.wire.governance import *
from swarm.net.wire.requests import *
from swarm.net.wire.spot_checks import *
from swarm.net.wire.statements import *
