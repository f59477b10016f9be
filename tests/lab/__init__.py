"""Long suites that run on demand: `make lab NAME=`."""
