"""`python -m swarm.node CONFIG_JSON`: a node process. Not for people: `tapestry join` and `swarm.join` start it."""

import sys

import msgspec
import uvloop

from swarm.errors import TapestryError, UsageError
from swarm.net.lifeline import die_with_parent, ignore_terminal_signals
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.heap import importing, keep_freed_chunks, schedule_as_batch
from swarm.node.lifecycle.spawn import Become, Look, write_cause


def main() -> None:
    config = msgspec.json.decode(sys.argv[1], type=NodeConfig)
    die_with_parent(config.parent_pid)
    ignore_terminal_signals()
    with importing():
        from swarm.node.lifecycle.preflight import Preflight
        from swarm.node.lifecycle.process import run_node  # after the lifeline: importing takes a while

    keep_freed_chunks()
    schedule_as_batch()
    try:
        for line in sys.stdin.buffer:
            order = msgspec.json.decode(line, type=Look | Become)
            if isinstance(order, Become):
                run_node(order.node)
                return
            found = uvloop.run(Preflight(config, waits=order.waits).run())
            print(msgspec.json.encode(found).decode(), flush=True)
    except TapestryError as error:
        write_cause(error)
        sys.exit(2 if isinstance(error, UsageError) else 1)


if __name__ == "__main__":
    main()
