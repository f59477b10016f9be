"""Metrics services outside the run, as optional sinks of a peer's own figures: Weights & Biases and Trackio.

    services.py    in the node: permits, figures, ledger lines
    process.py     the metrics process, which has the network but neither the peer's key nor its state
    reporter.py    the interface of a client, and one task for each service: waiting lines, attempts
    wandb.py, trackio.py    the requests to each service

The services' own libraries are not used. They add data that nobody asked for (packages, paths, system load), in
requests that no ledger records. `swarm.net.web` sends all requests, on record.
"""
