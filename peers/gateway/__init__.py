"""The gateway, which takes the trainer's place in a peer and lets a cluster's job make the steps.

The two talk only through files in a shared folder. `contract.py` specifies those files, `rounds.py` is the main loop,
and `peers.cluster` is the job's side. See also docs/guides/clusters.md.
"""
