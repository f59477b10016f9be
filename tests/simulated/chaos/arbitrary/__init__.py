"""Fault schedules in which a member behaves arbitrarily, while the honest ones crash and are partitioned.

schedule.py    the course of one schedule, and the progress that it demands
swarms.py      the members, and the charter that `tapestry found` writes for them
adversary.py   the faulty peers: their nodes, and the lies that need a node's cooperation
sum_spoiler.py their lies in secure sums
tampering.py   the layer between those nodes and the network, which decides the fate of each frame
moods.py       the random rules that this layer follows
mutations.py   alters and invents frames, without knowing what they mean
safety.py      what must never happen
"""
