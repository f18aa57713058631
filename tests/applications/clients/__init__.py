"""The applications. Each is told its addresses, and keeps its default timeouts and retries."""
