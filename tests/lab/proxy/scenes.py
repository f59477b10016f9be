"""The scenes of the proxy's lab, in order. Each asserts its outcome, and returns what it has seen."""

import json
import subprocess
import sys
import time
from collections import Counter
from statistics import median
from typing import Any

import msgspec

from benchmarks.wan.topology import host_outer
from swarm import events
from swarm.net import invite
from swarm.telemetry.view import View
from tests.lab.proxy.squid import LOGIN, USER, has_password
from tests.lab.proxy.world import (
    CAMPUS,
    HOME,
    NAME,
    ON_443,
    OPEN,
    PROXY_AT,
    SECOND_CAMPUS,
    SERVER,
    WITH_LOGIN,
    World,
    leave,
    screen_of,
    sent_bytes,
)
from tests.processes import watching
from tests.processes.commands import RunningCommand, digests_by_round, run_json, wait_for

_AS_A_USER = ("setpriv", "--securebits=+noroot", "--no-new-privs")
"""Root without its capabilities has an ordinary user's ports."""
_AS_THE_UNIT = (
    *_AS_A_USER,
    *(f"--{kind}=-all,+net_bind_service" for kind in ("bounding-set", "inh-caps", "ambient-caps")),
)
"""The capabilities of deploy/systemd/tapestry-bootstrap.service."""
_ANNOUNCE = ("--announce", NAME, "--announce", str(host_outer(SERVER)))
_ROUNDS = 12


def found_on_443(world: World) -> str:
    """The server starts as the systemd unit would, and then as an ordinary user who follows the refusal's remedy."""
    argv = ("bootstrap", "--charter", world.charter, *ON_443, "--state", world.folder / "server")
    refusal = screen_of(world.run(world.on(SERVER, *_AS_A_USER), *argv))
    assert "sysctl net.ipv4.ip_unprivileged_port_start=443" in refusal, refusal
    world.open_server(before=_AS_THE_UNIT)
    leave(world.server)
    subprocess.run(
        (*world.on(SERVER), "sh", "-c", "echo 443 > /proc/sys/net/ipv4/ip_unprivileged_port_start"), check=True
    )
    world.open_server(*_ANNOUNCE, before=_AS_A_USER)
    assert all("/tcp/443/" in address for address in invite.decode(world.invite).addresses)
    return refusal.rpartition("tapestry: ")[2]


def refusals(world: World) -> dict[str, str]:
    """Check and return the message of `join` for each thing that can be wrong at the start."""
    seen: dict[str, str] = {}

    def join(case: str, expected: str, *variables: str, to: str = world.invite) -> None:
        ended = world.run(world.on(CAMPUS, *variables), "join", to, "--state", world.folder / "refused")
        seen[case] = screen_of(ended).replace(world.server.id, "ID")
        assert ended.end() == 1, seen[case]
        assert expected in seen[case], seen[case]
        assert not has_password(seen[case].encode()), seen[case]

    join("no password", "wants a user and a password (407)", f"HTTPS_PROXY={PROXY_AT}")
    join("wrong password", "refuses the user or password (407)", f"HTTPS_PROXY={USER}:wrong@{PROXY_AT}")
    join("another port", "auxiliary peer on port 443", WITH_LOGIN, to=world.invite_to(f"/dns/{NAME}/tcp/31337"))
    join("node is off", "whether that node runs", WITH_LOGIN, to=world.invite_to(f"/ip4/{host_outer(OPEN)}/tcp/443"))
    join("NO_PROXY", "may be offline", WITH_LOGIN, f"NO_PROXY=.test,{host_outer(SERVER)}/24")
    world.squid.stop()
    join("proxy is down", "is down (Connection refused)", WITH_LOGIN)
    pem = world.squid.folder / "inspector.pem"
    request = ("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=inspector")
    subprocess.run((*request, "-keyout", pem, "-out", pem), check=True, capture_output=True)
    bumping = f"ssl-bump tls-cert={pem} generate-host-certificates=off"
    world.squid.start("ssl_bump bump all", package="squid-openssl", port_options=bumping)
    join("proxy inspects TLS", "may inspect TLS", WITH_LOGIN)
    world.squid.start()
    return seen


class Volunteers:
    """Four volunteers. Ada has the built-in trainer, and trains on the text that the run brings."""

    def __init__(self, world: World) -> None:
        self._world = world
        by_number = self._by_number = world.invite_to(f"/ip4/{host_outer(SERVER)}/tcp/443")
        self._by_name = world.invite_to(f"/dns/{NAME}/tcp/443")
        self.bo = world.join(world.on(OPEN, WITH_LOGIN), "bo", by_number)
        self.cy = world.join(world.on(HOME), "cy", by_number)
        self.ada = world.start(world.on(CAMPUS, f"https_proxy={LOGIN}@{PROXY_AT}"), "ada", "join", self._by_name)
        self.dee = world.join(world.on(SECOND_CAMPUS, f"ALL_PROXY=http://{LOGIN}@{PROXY_AT}"), "dee", world.invite)
        self.all = (self.ada, self.bo, self.cy, self.dee)
        self._names = {world.server.id: "server"}

    def train(self) -> dict[str, Any]:
        """Check that all four count in the same rounds, and how each is reached."""
        world = self._world
        ada = self.ada
        world.counted(*self.all, owner=self.bo)
        self._names |= {peer.id: peer.state.name for peer in self.all}
        rounds = world.counted(*self.all, owner=self.bo, rounds=_ROUNDS)
        numbers = {event.round for event in rounds}
        how = {peer.state.name: peer.events_of(events.Reachable)[-1].how for peer in self.all}
        assert how == {"ada": "through a proxy", "bo": "direct", "cy": "behind NAT", "dee": "through a proxy"}
        assert "text that the run brings" in screen_of(ada)
        assert sent_bytes(world.server, "corpus", ada)
        leaders = {self._names[event.leader] for event in ada.events_of(events.RosterReady) if event.round in numbers}
        lost = [event for peer in self.all for event in peer.events_of(events.PeerLost) if event.round in numbers]
        assert leaders == {"server", "bo"}, (leaders, lost)
        assert not lost, (leaders, lost)
        assert sent_bytes(ada, "update", self.bo)
        assert sent_bytes(self.dee, "update", self.bo)
        return {
            "with_all_four_and_two_owners": len(rounds),
            "span": max(numbers) - min(numbers) + 1,
            "second_attempts": sum(event.attempt > 1 for event in rounds),
            "reachable": how,
            "leaders": sorted(leaders),
            "voters": sorted(self._names[peer] for peer in ada.events_of(events.VotersChanged)[-1].voters),
            "median_s_from_update_to_base": {
                peer.state.name: round(
                    median(event.seconds for event in peer.events_of(events.RoundCommitted) if event.round in numbers),
                    2,
                )
                for peer in self.all
            },
            "ada_parts_to_bo_bytes": sent_bytes(ada, "update", self.bo),
            "server_relayed_to_bo_bytes": sent_bytes(world.server, "relayed", self.bo),
        }

    def visit(self) -> dict[str, Any]:
        """`export`, `doctor` and `watch` from behind the proxy."""
        world = self._world
        campus = world.on(CAMPUS, WITH_LOGIN)
        address = f"/dns/{NAME}/tcp/443/p2p/{world.server.id}"
        export = world.run(campus, "export", self._by_name, "--out", world.folder / "model", "--json")
        assert export.end() == 0, export.stderr
        exported = json.loads(export.stdout)
        assert digests_by_round(*self.all)[exported["round"]] == {exported["state_digest"]}
        doctor = screen_of(world.run(campus, "doctor", "--join", address))
        assert f"this machine goes through the proxy {PROXY_AT}" in doctor, doctor
        watch = world.run(campus, "watch", address, "--once")
        assert watch.end() == 0, screen_of(watch)
        assert "4 of 4 peers live · 1 server" in screen_of(watch), screen_of(watch)

        key = world.folder / "observer.key"
        passport = world.folder / "observer.pass"
        signing = ("--charter", world.charter, "--identity", world.folder / "run-founder.key", "--jurisdiction", "DE")
        run_json(
            "passport", "issue", passport, "--observer", "--peer", run_json("keys", "new", key)["peer_id"], *signing
        )
        observer = RunningCommand(
            address, key, passport, len(self._names), command=(*campus, sys.executable, "-m", watching.__name__)
        )
        try:
            assert observer.end() == 0, observer.stderr
        finally:
            observer.kill()
        rows = msgspec.json.decode(observer.stdout.encode(), type=View).peers
        heard = sorted(self._names[row.peer] for row in rows if row.sent_bytes)
        assert sum(row.reach == "through a proxy" for row in rows) == 2
        assert heard == sorted(self._names.values()), heard
        assert not any(peer.events_of(events.FrameRefused) for peer in (world.server, *self.all))
        return {"exported_round": exported["round"], "observer_heard": heard}

    def cut_idle_tunnels(self) -> dict[str, Any]:
        """The proxy cuts lanes between two rounds."""
        world = self._world
        world.squid.start("read_timeout 2 seconds")
        world.counted(*self.all, owner=self.bo, rounds=1)
        before = len(world.squid.asked(200))
        rounds = world.counted(*self.all, owner=self.bo, rounds=_ROUNDS // 2)
        cut = len(world.squid.asked(200)) - before
        assert cut
        return {"tunnels_ended": cut, "rounds_with_all": len(rounds), "span": rounds[-1].round - rounds[0].round + 1}

    def restart_proxy(self) -> dict[str, Any]:
        world = self._world
        ada = self.ada
        earlier_notes = len(ada.events_of(events.Note))
        world.squid.stop()
        wait_for(
            "the warning", lambda: any("is down" in note.text for note in ada.events_of(events.Note)[earlier_notes:])
        )
        world.counted(self.bo, self.cy, owner=self.bo, rounds=3)
        world.squid.start()
        began_s = time.monotonic()
        world.counted(*self.all, owner=self.bo, rounds=1)
        warnings = [
            note.text for note in ada.events_of(events.Note)[earlier_notes:] if "proxy" in note.text and note.is_warning
        ]
        assert all(text in screen_of(ada) for text in warnings), warnings
        assert "is open again" in warnings[-1], warnings
        return {"counted_again_after_s": round(time.monotonic() - began_s), "warnings": warnings}

    def replace_server(self) -> dict[str, Any]:
        """A second auxiliary peer on port 443 takes over, and lets a proxied newcomer in."""
        world = self._world
        second = world.start(world.on(OPEN), "second", "join", self._by_number, "--no-trainer", *ON_443)
        second.wait_for(events.StateReady)
        for peer in (self.ada, self.dee):
            peer.wait_for(events.Reachable, lambda event: second.id in event.relays)
        leave(world.server)
        leave(self.dee)
        to_second = run_json("invite", "--charter", world.charter, "--address", second.address)["invite"]
        self.dee = world.join(world.on(SECOND_CAMPUS, WITH_LOGIN), "eve", to_second)
        self.all = (self.ada, self.bo, self.cy, self.dee)
        rounds = world.counted(*self.all, owner=self.bo, rounds=_ROUNDS // 2)
        return {"rounds_with_all": len(rounds), "span": rounds[-1].round - rounds[0].round + 1}

    def end(self) -> dict[str, Any]:
        """Stop all peers, and check that they had one model and never wrote down the proxy's password."""
        for peer in self.all:
            leave(peer)
        digests = digests_by_round(*self._world.peers)
        assert all(len(round_digests) == 1 for round_digests in digests.values())
        files = (file for peer in self._world.peers for file in peer.state.rglob("*") if file.is_file())
        assert not any(has_password(file.read_bytes()) for file in files)
        assert not any(has_password(screen_of(peer).encode()) for peer in self.all)
        return {"rounds_with_one_base": len(digests), "refused_by_the_proxy": Counter(self._world.squid.asked(403))}
