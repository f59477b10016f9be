"""One rank of a GPU trainer, without torch: `python trainer.py SCRIPT`.

It starts the stand-in driver. If there are two ranks, they connect to each other once, as torch's ranks would. Rank 0,
or the only rank, then runs SCRIPT as the actual trainer.
"""

import os
import runpy
import socket
import sys
import time

import driver  # beside this script


def meet_other_rank() -> None:
    """Accept a byte from rank 1 as rank 0, or send that byte and exit as rank 1."""
    address = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    if os.environ["RANK"] == "0":
        with socket.create_server(address) as server, server.accept()[0] as connection:
            assert connection.recv(1) == b"1"
        return

    while True:  # until rank 0 listens
        with socket.socket() as connection:
            if connection.connect_ex(address) == 0:
                connection.sendall(b"1")
                sys.exit(0)
        time.sleep(0.05)


if __name__ == "__main__":
    driver.start()
    if "RANK" in os.environ:
        meet_other_rank()
    runpy.run_path(sys.argv[1], run_name="__main__")
