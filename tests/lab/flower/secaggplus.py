"""Runs rounds of Flower's own `SecAggPlusWorkflow` and `secaggplus_mod`, in an environment that has only Flower.

For each line on its input, it averages the vectors `0.npy`, `1.npy` and so on in a folder, writes `mean.npy` there, and
prints the round's figures as JSON. Reading and writing those files is not timed.

Wherever there is a choice, it is made in Flower's favour:

- There is no transport. Clients are threads, and messages are handed over by reference, so nothing is framed, encrypted
  or copied. The threads run in parallel, because numpy releases the GIL.
- The server sends no model to the clients, so a round ends when the server alone has the mean.
- The strategy takes the unmasked mean as it is, whereas `FedAvg` would average its copies once more.
- A vector is a list of arrays that fit into a cache.

As in our groups, all pairs of clients mask. Quantisation has Flower's default ranges, which do not affect its speed,
because it computes and sends 64-bit integers for any range.
"""

import json
import logging
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.client import Client, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import parameters_to_ndarrays
from flwr.common.secure_aggregation.secaggplus_constants import RECORD_KEY_CONFIGS
from flwr.common.secure_aggregation.secaggplus_constants import Key as SecAggKey
from flwr.compat.common.recorddict_compat import arrayrecord_to_parameters
from flwr.server import LegacyContext
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.strategy import FedAvg
from flwr.server.workflow import SecAggPlusWorkflow
from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
from flwr.supercore.task_identity import TaskIdentity

ARRAY_ELEMENTS = 2**16
_RUN_ID = 1
_SERVER_ID = 1
_FIRST_CLIENT_ID = 2


class VectorClient(NumPyClient):
    """A client whose result of training is a given vector, with a weight of 1."""

    def __init__(self, vector: np.ndarray) -> None:
        self._arrays = [vector[start : start + ARRAY_ELEMENTS] for start in range(0, vector.size, ARRAY_ELEMENTS)]

    def fit(self, parameters: Any, config: Any) -> tuple[list[np.ndarray], int, dict[str, Any]]:
        return self._arrays, 1, {}


class TakeMean(FedAvg):
    """A strategy that adopts the mean, which the workflow has put into every client's result."""

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> tuple[Any, dict[str, Any]]:
        assert not failures, failures
        _, first_result = results[0]
        return first_result.parameters, {}


class ThreadGrid:
    """The part of Flower's `Grid` that the workflow uses. It calls each client's app in a thread."""

    def __init__(self, vectors: list[np.ndarray]) -> None:
        self.clients = {_FIRST_CLIENT_ID + rank: VectorClient(vector) for rank, vector in enumerate(vectors)}
        self.masked_bytes = 0
        """The size of the masked vectors that all clients together have handed over."""
        self._contexts = {node_id: _new_context(node_id) for node_id in self.clients}
        self._app = ClientApp(client_fn=self._client_for, mods=[secaggplus_mod])

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        with ThreadPoolExecutor(len(self.clients)) as threads:
            replies = list(threads.map(self._deliver, messages))
        for reply in replies:
            masked_arrays = reply.content.config_records[RECORD_KEY_CONFIGS].get(SecAggKey.MASKED_PARAMETERS, [])
            self.masked_bytes += sum(map(len, masked_arrays))
        return replies

    def _client_for(self, context: Context) -> Client:
        return self.clients[context.node_id].to_client()

    def _deliver(self, message: Message) -> Message:
        # The mod changes the settings that it gets, and the server may have put one record into several messages.
        content = RecordDict(dict(message.content))
        content[RECORD_KEY_CONFIGS] = ConfigRecord(dict(message.content.config_records[RECORD_KEY_CONFIGS]))
        message.content = content
        return self._app(message, self._contexts[message.metadata.dst_node_id])


def _new_context(node_id: int) -> Context:
    return Context(run_id=_RUN_ID, node_id=node_id, node_config={}, state=RecordDict(), run_config={})


def run_round(folder: Path, peers: int) -> dict[str, float]:
    """Average the vectors in a folder, write their mean there, and return the figures."""
    grid: Any = ThreadGrid([np.load(folder / f"{rank}.npy") for rank in range(peers)])
    server = LegacyContext(_new_context(_SERVER_ID), strategy=TakeMean())
    server.state[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: 1})
    server.state[MAIN_PARAMS_RECORD] = ArrayRecord()
    for node_id in grid.clients:
        server.client_manager.register(GridClientProxy(node_id, grid, _RUN_ID))
    workflow = SecAggPlusWorkflow(num_shares=peers, reconstruction_threshold=peers - 1, max_weight=1.0)

    began_s = time.perf_counter()
    began_cpu_s = time.process_time()
    workflow(grid, server)
    whole_s = time.perf_counter() - began_s
    cpu_s = time.process_time() - began_cpu_s

    mean = arrayrecord_to_parameters(server.state.array_records[MAIN_PARAMS_RECORD], keep_input=False)
    np.save(folder / "mean.npy", np.concatenate(parameters_to_ndarrays(mean), dtype=np.float32))
    return {"whole_s": whole_s, "cpu_s_per_peer": cpu_s / peers, "sent_bytes_per_peer": grid.masked_bytes / peers}


def main() -> None:
    folder = Path(sys.argv[1])
    peers = int(sys.argv[2])
    logging.getLogger("flwr").setLevel(logging.ERROR)
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = _RUN_ID
    TaskIdentity.node_id = _SERVER_ID
    for _ in sys.stdin:
        print(json.dumps(run_round(folder, peers)), flush=True)


if __name__ == "__main__":
    main()
