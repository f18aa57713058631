"""The requests that applications send, beside Valkey. Run it as `make bench-shapes`."""
