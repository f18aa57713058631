"""An hour of mixed load on a full cache, while clients leave and nodes are killed: `make test-soak`.

__main__             the run, from the start of the nodes to the verdict
cluster, samples     the nodes and their kills; what is measured of them
client, tally        a paced client; what all clients have seen
shapes, departures   what clients do, and how they leave
drift                the phase before that hour: sizes and types drift on a cache that is not full
register, levels     the checkers of reads and of resources, which test_checkers tests
"""
