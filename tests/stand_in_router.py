"""A stand-in for a home router, which a node can ask to forward a port by NAT-PMP or UPnP.

NAT-PMP is a small binary protocol over UDP. With UPnP, the node finds the router by an SSDP search, fetches an XML
description of its services, and calls one of them by SOAP. The stand-in records the mappings, and forwards nothing.
"""

import re
import socket
import struct
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer, UDPServer
from threading import Thread
from typing import Any, Self

from swarm.net.router.gateway import Gateway

# Every NAT-PMP answer begins with the version, the request's opcode plus 128, a result code and the router's uptime.
_ADDRESS_REQUEST = b"\0\0"
_MAP_TCP_OPCODE = 2
_SUCCESS = 0
_NOT_AUTHORISED = 2


def _pack_nat_pmp_header(*, opcode: int, result: int) -> bytes:
    version = 0
    uptime_s = 1
    return struct.pack("!BBHI", version, 128 + opcode, result, uptime_s)


SWITCHED_OFF = _pack_nat_pmp_header(opcode=0, result=_NOT_AUTHORISED) + bytes(4)
"""The answer of a router whose owner has switched NAT-PMP off."""

_SERVICE_XML = (
    "<service><serviceType>urn:schemas-upnp-org:service:{0}:1</serviceType><controlURL>/{0}</controlURL></service>"
)
_OFFLINE_SERVICE = "WANPPPConnection"
_ONLINE_SERVICE = "WANIPConnection"
_ANY_LOOPBACK_PORTS = Gateway("127.0.0.1", nat_pmp_port=0, ssdp=("127.0.0.1", 0))

_Datagram = tuple[bytes, socket.socket]
_Address = tuple[str, int]


class StandInRouter:
    """A router that serves inside a `with` block. A test may change its public attributes at any time.

    Args:
        outer_host: The address that the router claims to have on the internet.
        at: Where to listen. The attribute `gateway` has the ports that were really bound.
    """

    def __init__(self, outer_host: str, at: Gateway = _ANY_LOOPBACK_PORTS) -> None:
        self.outer_host = outer_host
        self.mappings: dict[int, _Address] = {}
        """Each outer port, with the host and port that it leads to. NAT-PMP picks the inner port plus one."""
        self.changed: Callable[[], None] = lambda: None
        """Called after each change of `mappings`."""
        self.nat_pmp_answer: bytes | None = None
        """If set, this replaces every NAT-PMP answer. Empty bytes mean silence."""
        self.upnp_error = 0
        """If not 0, the error code with which UPnP refuses every mapping that has a time limit."""
        services = _SERVICE_XML.format(_OFFLINE_SERVICE) + _SERVICE_XML.format(_ONLINE_SERVICE)
        self.description = f'<root xmlns="urn:schemas-upnp-org:device-1-0"><device>{services}</device></root>'

        _, wanted_ssdp_port = at.ssdp
        self._servers = (
            UDPServer((at.host, at.nat_pmp_port), self._answer_nat_pmp),
            UDPServer((at.host, wanted_ssdp_port), self._answer_ssdp),
            TCPServer((at.host, 0), _make_http_handler(self)),
        )
        nat_pmp_port, ssdp_port, http_port = (server.socket.getsockname()[1] for server in self._servers)
        self.gateway = Gateway(at.host, nat_pmp_port, ssdp=(at.host, ssdp_port))
        self.location = f"http://{at.host}:{http_port}/root.xml"
        """The URL of the description, as SSDP announces it."""

    def __enter__(self) -> Self:
        for server in self._servers:
            Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()

    def _answer_nat_pmp(self, datagram: _Datagram, client: _Address, _server: object) -> Any:
        request, udp_socket = datagram
        if self.nat_pmp_answer is not None:
            answer = self.nat_pmp_answer
        elif request == _ADDRESS_REQUEST:
            answer = _pack_nat_pmp_header(opcode=0, result=_SUCCESS) + socket.inet_aton(self.outer_host)
        else:
            answer = self._map_by_nat_pmp(request, client_host=client[0])
        if answer:
            udp_socket.sendto(answer, client)

    def _map_by_nat_pmp(self, request: bytes, client_host: str) -> bytes:
        opcode, _reserved, inner_port, _wanted_port, lease_s = struct.unpack("!HHHHI", request)
        assert opcode == _MAP_TCP_OPCODE

        outer_port = inner_port + 1
        is_removal = lease_s == 0
        self._set_mapping(outer_port, None if is_removal else (client_host, inner_port))
        header = _pack_nat_pmp_header(opcode=opcode, result=_SUCCESS)
        return header + struct.pack("!HHI", inner_port, outer_port, lease_s)

    def _answer_ssdp(self, datagram: _Datagram, client: _Address, _server: object) -> Any:
        request, udp_socket = datagram
        if request.startswith(b"M-SEARCH") and b"InternetGatewayDevice" in request:
            udp_socket.sendto(f"HTTP/1.1 200 OK\r\nLocation: {self.location}\r\n\r\n".encode(), client)

    def _answer_soap(self, path: str, action: str, body: str) -> tuple[HTTPStatus, str]:
        is_online = path == f"/{_ONLINE_SERVICE}"
        if action.endswith('#GetExternalIPAddress"'):
            host = self.outer_host if is_online else "0.0.0.0"
            return HTTPStatus.OK, f"<Envelope><NewExternalIPAddress>{host}</NewExternalIPAddress></Envelope>"

        arguments = dict(re.findall(r"<New(\w+)>([^<]*)<", body))
        assert arguments["Protocol"] == "TCP"
        assert is_online
        has_time_limit = arguments.get("LeaseDuration", "0") != "0"
        if self.upnp_error and has_time_limit:
            return HTTPStatus.INTERNAL_SERVER_ERROR, f"<Envelope><errorCode>{self.upnp_error}</errorCode></Envelope>"

        target = None
        if action.endswith('#AddPortMapping"'):
            target = (arguments["InternalClient"], int(arguments["InternalPort"]))
        self._set_mapping(int(arguments["ExternalPort"]), target)
        return HTTPStatus.OK, "<Envelope/>"

    def _set_mapping(self, outer_port: int, target: _Address | None) -> None:
        self.mappings.pop(outer_port, None)
        if target is not None:
            self.mappings[outer_port] = target
        self.changed()


def _make_http_handler(router: StandInRouter) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer(HTTPStatus.OK, router.description)

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            status, text = router._answer_soap(self.path, self.headers["SOAPAction"], body)
            self.answer(status, text)

        def answer(self, status: HTTPStatus, text: str) -> None:
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(text.encode())

    return Handler
