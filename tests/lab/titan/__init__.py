"""`make lab NAME=titan`: real torchtitan jobs on the CPU, in an environment of their own."""
