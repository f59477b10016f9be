"""The code that runs inside a cluster's job, and talks to a gateway through a shared folder.

Sites copy this package into their own environment, so it imports nothing from Tapestry. Begin with `job.py`. The files
in the folder are specified in Tapestry's `peers/gateway/contract.py`.
"""
