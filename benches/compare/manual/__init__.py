"""The figures of the manual, all from one binary. Run it as `make bench-manual`."""
