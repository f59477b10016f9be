"""Labs for clusters: real jobs behind gateways, and nodes with very large models (`make lab NAME=cluster`, `nodes`)."""
