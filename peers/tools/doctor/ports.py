"""Whether the ports that a peer will listen on are free. Each port is bound and released at once."""

from collections.abc import Sequence

from multiaddr import Multiaddr

from peers.tools.doctor.finding import Finding, good, wrong
from swarm.errors import NetworkError
from swarm.net.tcp.port import check_free


def ports(listen: Sequence[Multiaddr]) -> Finding:
    """One finding for all ports. It names the first port that is taken or forbidden."""
    try:
        check_free(listen)
    except NetworkError as error:
        remedy = "`ss -ltnp` names the program that has a port; ports below 1024 need root or CAP_NET_BIND_SERVICE"
        return wrong("ports", str(error), remedy)
    return good("ports", f"{', '.join(map(str, listen))} can be listened on")
