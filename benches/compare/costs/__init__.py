"""The cost of every command beside Valkey, as values and keyspaces grow."""
