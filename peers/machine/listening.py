"""The addresses at which the dashboard, the page and a peer's metrics are served."""

import socket

from swarm.errors import NetworkError

LOOPBACK = "127.0.0.1"


def host_and_port(text: str) -> tuple[str, int] | None:
    """The parts of `[HOST:]PORT`, where a port alone means loopback; None for another text."""
    host, _, port = text.rpartition(":")
    if "/" in host or not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 65_536):
        return None
    return host.strip("[]") or LOOPBACK, int(port)


def listen(host: str, port: int, remedy: str) -> socket.socket:
    """A listening socket; port 0 is any free one. Raises NetworkError, which ends with `remedy`."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, TypeError, UnicodeError) as error:
        cause = str(getattr(error, "strerror", None) or error).partition(" (while attempting")[0]
        raise NetworkError(f"cannot serve on {host}:{port}: {cause}; {remedy}") from None


def url_of(listening: socket.socket) -> str:
    host, port = listening.getsockname()[:2]
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"
