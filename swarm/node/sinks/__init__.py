"""Optionally sends a peer's own metrics (*figures*) to services outside the run: Weights & Biases and Trackio.

    services.py            the node's side, which gets permits, computes the figures and writes the ledger entries
    process.py             the metrics process, which has the network, but neither the peer's key nor its state
    reporter.py            the queue and the retries for one service, and the interface of its client
    wandb.py, trackio.py   the clients

The services' own libraries are not used, because they add data that nobody asked for (packages, paths, system load), in
requests that no ledger records. Here, `swarm.net.web` sends every request, and only after it has been recorded.
"""
