"""Computes the view of a swarm that every display draws.

Observations (`seen`) come from event logs or from the network, in any order. They are folded into `facts`, from which
`view` makes the tables. `warnings` has the displays' common messages, and `figures` the numbers for metrics services.
"""
