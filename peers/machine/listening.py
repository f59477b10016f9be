"""Parses and opens the local addresses at which the dashboard, the run's page and a peer's metrics are served."""

import socket

from swarm.errors import NetworkError

LOOPBACK = "127.0.0.1"


def host_and_port(text: str) -> tuple[str, int] | None:
    """Parse `[HOST:]PORT`, where a port alone means the loopback interface. Return None if the text is not that."""
    host, _, port = text.rpartition(":")
    is_port = port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 65_536
    if "/" in host or not is_port:
        return None
    return host.strip("[]") or LOOPBACK, int(port)


def listen(host: str, port: int, remedy: str) -> socket.socket:
    """Return a listening socket. Port 0 means any free one. Raises NetworkError, whose message ends with `remedy`."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, TypeError, UnicodeError) as error:
        message = str(getattr(error, "strerror", None) or error)
        cause = message.partition(" (while attempting")[0]  # Python appends the address, which we name ourselves
        raise NetworkError(f"cannot serve on {host}:{port}: {cause}; {remedy}") from None


def url_of(listening: socket.socket) -> str:
    """Return the HTTP address of a listening socket."""
    host, port = listening.getsockname()[:2]
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"
