"""The friends' reference run: a server with one open port, and PCs behind NAT that take turns."""
