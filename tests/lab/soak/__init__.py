"""Lets real peers join and die for minutes, and watches for divergence and growth: `make lab NAME=soak`."""
