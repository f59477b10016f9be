"""A stand-in for a home router's NAT-PMP and UPnP services. It keeps the mappings, and forwards nothing itself."""

import re
import socket
import struct
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer, UDPServer
from threading import Thread
from typing import Any, Self

from swarm.net.router.gateway import Gateway

_SERVICE = (
    "<service><serviceType>urn:schemas-upnp-org:service:{0}:1</serviceType><controlURL>/{0}</controlURL></service>"
)
_SERVICES = _SERVICE.format("WANPPPConnection") + _SERVICE.format("WANIPConnection")
"""The first is offline."""
_LOOPBACK = Gateway("127.0.0.1", 0, ("127.0.0.1", 0))
SWITCHED_OFF = struct.pack("!BBHI4x", 0, 128, 2, 1)


class StandInRouter:
    """Serves as a context manager. NAT-PMP gives the port after the inner one."""

    def __init__(self, outer_host: str, at: Gateway = _LOOPBACK) -> None:
        self.outer_host = outer_host
        self.mappings: dict[int, tuple[str, int]] = {}
        self.changed: Callable[[], None] = lambda: None
        self.nat_pmp_answer: bytes | None = None
        """Replaces every answer of NAT-PMP; empty for silence."""
        self.upnp_error = 0
        self.description = f'<root xmlns="urn:schemas-upnp-org:device-1-0"><device>{_SERVICES}</device></root>'
        router = self

        class Web(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.answer(200, router.description)

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"])).decode()
                self.answer(*router._soap(self.path, self.headers["SOAPAction"], body))

            def answer(self, status: int, text: str) -> None:
                self.send_response_only(status)
                self.end_headers()
                self.wfile.write(text.encode())

        self._servers = (
            UDPServer((at.host, at.nat_pmp_port), self._nat_pmp),
            UDPServer((at.host, at.ssdp[1]), self._ssdp),
            TCPServer((at.host, 0), Web),
        )
        nat_pmp, ssdp, web = (server.socket.getsockname()[1] for server in self._servers)
        self.gateway = Gateway(at.host, nat_pmp, (at.host, ssdp))
        self.location = f"http://{at.host}:{web}/root.xml"

    def __enter__(self) -> Self:
        for server in self._servers:
            Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()

    def _nat_pmp(self, request: tuple[bytes, socket.socket], client: tuple[str, int], _: object) -> Any:
        data, udp = request
        if self.nat_pmp_answer is not None:
            answer = self.nat_pmp_answer
        elif data == b"\0\0":
            answer = struct.pack("!BBHI", 0, 128, 0, 1) + socket.inet_aton(self.outer_host)
        else:
            operation, _, inner, _, lease_s = struct.unpack("!HHHHI", data)
            assert operation == 2
            self._set(inner + 1, (client[0], inner) if lease_s else None)
            answer = struct.pack("!BBHIHHI", 0, 130, 0, 1, inner, inner + 1, lease_s)
        if answer:
            udp.sendto(answer, client)

    def _ssdp(self, request: tuple[bytes, socket.socket], client: tuple[str, int], _: object) -> Any:
        if request[0].startswith(b"M-SEARCH") and b"InternetGatewayDevice" in request[0]:
            request[1].sendto(f"HTTP/1.1 200 OK\r\nLocation: {self.location}\r\n\r\n".encode(), client)

    def _soap(self, path: str, action: str, body: str) -> tuple[int, str]:
        fields = dict(re.findall(r"<New(\w+)>([^<]*)<", body))
        if action.endswith('#GetExternalIPAddress"'):
            host = self.outer_host if path == "/WANIPConnection" else "0.0.0.0"
            return 200, f"<Envelope><NewExternalIPAddress>{host}</NewExternalIPAddress></Envelope>"
        assert fields["Protocol"] == "TCP"
        assert path == "/WANIPConnection"
        if self.upnp_error and fields.get("LeaseDuration", "0") != "0":
            return 500, f"<Envelope><errorCode>{self.upnp_error}</errorCode></Envelope>"
        adds = action.endswith('#AddPortMapping"')
        self._set(
            int(fields["ExternalPort"]), (fields["InternalClient"], int(fields["InternalPort"])) if adds else None
        )
        return 200, "<Envelope/>"

    def _set(self, outer_port: int, target: tuple[str, int] | None) -> None:
        self.mappings.pop(outer_port, None)
        if target is not None:
            self.mappings[outer_port] = target
        self.changed()
