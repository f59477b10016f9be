"""The readings of /proc and netlink, checked against the traffic and memory of the test's own process."""

import os
import socket
import time

from benchmarks.workers import process_group


def test_this_process_is_in_its_own_group() -> None:
    assert os.getpid() in process_group.members(os.getpgid(0))


def test_cpu_seconds_agree_with_the_process_clock() -> None:
    tick_s = 1 / os.sysconf("SC_CLK_TCK")
    before_s = time.process_time()
    measured_s = process_group.cpu_s([os.getpid()])
    times = os.times()
    own_s = measured_s - times.children_user - times.children_system

    assert before_s - 3 * tick_s <= own_s <= time.process_time() + 3 * tick_s


def test_memory_rises_by_what_is_allocated() -> None:
    size_bytes = 64 * 2**20
    page_bytes = 4096
    before_bytes = process_group.memory_bytes([os.getpid()])

    block = bytearray(size_bytes)
    block[::page_bytes] = b"x" * (size_bytes // page_bytes)  # a page counts only once it has been written

    added_bytes = process_group.memory_bytes([os.getpid()]) - before_bytes
    assert 0.9 * size_bytes < added_bytes < 1.5 * size_bytes


def test_a_process_that_is_gone_costs_nothing() -> None:
    child = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(child, 0)

    assert process_group.cpu_s([child]) == 0
    assert process_group.memory_bytes([child]) == 0
    assert process_group.socket_inodes([child]) == frozenset()


def test_tcp_bytes_are_those_that_were_sent() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
    ):
        receiver, _ = server.accept()
        with receiver:
            sender_inode = os.fstat(sender.fileno()).st_ino
            receiver_inode = os.fstat(receiver.fileno()).st_ino

            before = process_group.tcp_bytes_sent()
            sender.sendall(bytes(5_000))
            assert len(receiver.recv(5_000, socket.MSG_WAITALL)) == 5_000
            after = process_group.tcp_bytes_sent()

            assert after[sender_inode] - before.get(sender_inode, 0) == 5_000
            assert after[receiver_inode] == before.get(receiver_inode, 0)
            assert {sender_inode, receiver_inode} <= process_group.socket_inodes([os.getpid()])
