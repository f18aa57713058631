"""JSON documents and Bloom filters through redis-py's `json()` and `bf()`, and through node-redis."""

from functools import partial

import redis
from checks import THREADS, Skip, equal, node_redis, paced, race

STEPS = 5


def require_modules(target):
    """Only a Redis may lack them."""
    with redis.Redis.from_url(target.url(), protocol=2) as client:
        has_both = {module[b"name"] for module in client.module_list()} >= {b"ReJSON", b"bf"}
    if not has_both and target.shards is None:
        raise Skip("the server lacks RedisJSON or RedisBloom")
    assert has_both, "MODULE LIST lacks ReJSON or bf"


def with_each_client(use, target, key):
    require_modules(target)
    for kind, address in ((redis.Redis, target.address), (redis.RedisCluster, target.cluster_address)):
        # Without a protocol, redis-py speaks RESP3 and converts the replies to the shapes of RESP2.
        for options in ({}, {"protocol": 2}, {"protocol": 3}) if address else ():
            with kind.from_url(f"redis://{address}", **options) as client:
                name = f"{{{key}}}" if kind is redis.RedisCluster else key
                use(client, name, f"{name}-other", options.get("protocol") == 3)
                client.delete(name, f"{name}-other")


def documents(client, key, other, is_resp3):
    json = client.json()
    cart = {"user": "Zoë", "paid": False, "items": [{"sku": "a", "count": 1}], "total": 2.5, "id": 2**53 + 1}
    equal([json.set(key, "$", cart, nx=True) for _ in range(2)], [True, None])
    equal(list(json.get(key).items()), list(cart.items()))
    equal(json.get(key, "$.user", "$..sku"), {"$.user": ["Zoë"], "$..sku": ["a"]})
    equal(json.type(key, ".id"), [b"integer"] if is_resp3 else b"integer")
    equal(json.numincrby(key, ".total", 1), [3.5] if is_resp3 else 3.5)
    equal(json.numincrby(key, '$.items[?(@.sku == "a")].count', 2), [3])
    equal(json.toggle(key, ".paid"), True)
    equal(json.strappend(key, "!", "$.user"), [5])
    equal(json.strlen(key, ".user"), 5)
    equal(json.arrappend(key, "$.items", 7, None), [3])
    equal(json.arrinsert(key, ".items", 0, "first"), 4)
    equal(json.arrindex(key, "$.items", 7), [2])
    equal(json.arrpop(key, ".items", 0), "first")
    equal(json.arrtrim(key, "$.items", 0, 0), [1])
    equal(json.arrlen(key, ".items"), 1)
    equal(json.objkeys(key), [name.encode() if is_resp3 else name for name in cart])
    equal(json.objlen(key), len(cart))
    equal(json.resp(key, ".id"), cart["id"])
    assert json.debug("MEMORY", key) > 0
    equal(json.merge(key, "$", {"user": None, "note": "x"}), True)
    equal([json.clear(key, "$.items"), json.delete(key, "$.paid"), json.forget(key, "$.id")], [1, 1, 1])
    equal(json.mset([(key, "$.total", 0), (other, "$", [1])]), True)
    equal(json.mget([key, other], "."), [{"items": [], "total": 0, "note": "x"}, [1]])
    for transaction in (False, True):
        pipeline = client.pipeline(transaction=transaction)
        pipeline.json().set(key, "$", {"n": 1})
        pipeline.json().numincrby(key, "$.n", 1)
        # Not `get`: a transaction of `RedisCluster` passes its decoder an argument that the decoder does not take.
        pipeline.json().arrappend(other, "$", 2)
        equal(pipeline.execute(), [True, [2], [3 if transaction else 2]])


def filters(client, key, other, is_resp3):
    bloom, items = client.bf(), range(500)
    equal(bloom.reserve(key, 0.000001, 50, expansion=4), True)
    equal([bloom.add(key, "a"), bloom.add(key, "a"), bloom.exists(key, "a"), bloom.exists(key, "b")], [1, 0, 1, 0])
    equal(bloom.insert(key, ["a", "b"], noCreate=True), [0, 1])
    count = 2 + sum(bloom.madd(key, *items))
    info = bloom.info(key)
    equal(info[b"Number of filters"] if is_resp3 else info.filterNum, 3)
    cursor, chunk = bloom.scandump(key, 0)
    while cursor:
        bloom.loadchunk(other, cursor, chunk)
        cursor, chunk = bloom.scandump(key, cursor)
    equal(bloom.mexists(other, "c", *items), [0] + [1] * len(items))
    for transaction in (False, True):
        pipeline = client.pipeline(transaction=transaction)
        pipeline.bf().add(key, "a")
        pipeline.bf().card(other)
        equal(pipeline.execute(), [0, count])


def shared_document(target, keys):
    require_modules(target)
    clients = [redis.Redis.from_url(target.url(), protocol=2 + thread % 2) for thread in range(THREADS)]
    expected = list(range(1, THREADS * STEPS + 1))

    def step(key, thread):
        client = clients[thread]
        [number] = client.json().numincrby(key, "$.count", 1)
        client.json().arrappend(key, "$.items", number)
        client.bf().add(f"{key}-seen", number)

    for key in paced(keys):
        clients[0].json().set(key, "$", {"count": 0, "items": []})
        race(partial(step, key), STEPS)
        equal(sorted(clients[0].json().get(key, ".items")), expected)
        equal(clients[0].bf().mexists(f"{key}-seen", *expected), [1] * len(expected))


def node_modules(target, key):
    require_modules(target)
    node_redis("modules", target, [key])


CHECKS = {"redis: shared document": shared_document}
PROBES = {
    "redis: json()": partial(with_each_client, documents),
    "redis: bf()": partial(with_each_client, filters),
    "node-redis: json and bf": node_modules,
}
