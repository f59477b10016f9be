"""The entry point of a node process: `python -m swarm.node CONFIG_JSON`.

`tapestry join` and `swarm.join` start this process, and then send it orders as JSON lines on stdin. It prints its
findings after each of them, until `Become` turns it into the peer's node for the rest of its life.
"""

import sys

import msgspec

from swarm.errors import TapestryError, UsageError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.heap import importing, keep_freed_chunks
from swarm.node.lifecycle.preflight_process import AskAboutRest
from swarm.node.lifecycle.spawn import Become, Inspect, Order, write_cause
from swarm.platform.loop import run_loop
from swarm.platform.machine import schedule_as_batch
from swarm.platform.processes import die_with_parent, ignore_terminal_signals, inherited_file


def main() -> None:
    """Carry out the parent's orders, and exit with status 2 for a usage error or 1 for another expected error."""
    config = msgspec.json.decode(sys.argv[1], type=NodeConfig)
    die_with_parent(config.parent_pid)
    ignore_terminal_signals()
    # These imports take a while, so they come after the process has been tied to its parent.
    with importing():
        from swarm.node.lifecycle.preflight import Preflight
        from swarm.node.lifecycle.process import run_node

    keep_freed_chunks()
    schedule_as_batch()
    try:
        for line in sys.stdin.buffer:
            order: Order = msgspec.json.decode(line, type=Order | AskAboutRest)
            if isinstance(order, Become):
                run_node(_with_own_descriptors(order.node))
                return
            preflight = Preflight(config)
            if isinstance(order, AskAboutRest):
                work = preflight.ask_about_rest()
            elif isinstance(order, Inspect):
                work = preflight.inspect()
            else:
                work = preflight.wait_for_passport(order.proof)
            findings = run_loop(work)
            print(msgspec.json.encode(findings).decode(), flush=True)
    except TapestryError as error:
        write_cause(error)
        sys.exit(2 if isinstance(error, UsageError) else 1)


def _with_own_descriptors(config: NodeConfig) -> NodeConfig:
    """Replace the parent's descriptors of files, which may have other numbers in this process."""
    return msgspec.structs.replace(
        config,
        lock_fd=inherited_file(config.lock_fd),
        shared_fd=inherited_file(config.shared_fd),
        file_fd=inherited_file(config.file_fd),
    )


if __name__ == "__main__":
    main()
