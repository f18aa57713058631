"""Durable writes beside systems with a comparable guarantee. Run it as `make bench-rivals`."""
