"""Defines all messages (*frames*) that peers exchange, as typed msgpack structures.

A stream begins with `Hello`, followed by one request, whose docstring lists the possible answers. Every frame is
received with a size limit, and the numbers in it are checked where they are used. Statements that third parties must
be able to verify travel inside `Sealed`, which holds the exact bytes that were signed, so nothing is ever re-encoded.

The names of classes and fields are part of the wire format, so they never change.
"""

from swarm.net.wire.answers import *
from swarm.net.wire.codec import *
from swarm.net.wire.frame import *
from swarm.net.wire.governance import *
from swarm.net.wire.requests import *
from swarm.net.wire.scores import *
from swarm.net.wire.servers import *
from swarm.net.wire.sessions import *
from swarm.net.wire.spot_checks import *
from swarm.net.wire.statements import *
from swarm.net.wire.verification import *
