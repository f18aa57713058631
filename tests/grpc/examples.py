"""The examples run as the guide says, and the guide shows them as they are."""

import cache_pb2 as pb
import pytest
from cache_pb2_grpc import CacheServiceStub
from programs import EXAMPLES, REPOSITORY, block, build, login

from benches.local_cluster import PATIENCE_S

LINES_MAX = 60


@pytest.fixture(scope="module", params=EXAMPLES)
def example(request, tmp_path_factory):
    return build(request.param, tmp_path_factory)


@pytest.mark.parametrize("kind", EXAMPLES)
def test_the_guide_shows_each_file(kind):
    assert kind.sources()
    for file in kind.sources():
        assert block(str(file.relative_to(REPOSITORY))) == file.read_text()
        assert len(file.read_text().splitlines()) <= LINES_MAX, file


def test_it_prints_what_the_guide_shows(example, secure_cluster):
    with secure_cluster.channel() as channel:
        cache = CacheServiceStub(channel)
        for key in ("shop:price", "shop:cart"):
            cache.Delete(pb.DeleteRequest(key=key), timeout=PATIENCE_S)
        # Python prints True, and Go true.
        assert example.run(*example.main, login=login(secure_cluster)).lower() == block("output")
        assert cache.Get(pb.GetRequest(key="shop:price"), timeout=PATIENCE_S).value == "42"


def test_it_passes_its_linter(example):
    example.lint()


def test_it_reads_what_a_redis_client_wrote(example, secure_cluster):
    with secure_cluster.channel() as channel:
        cache, hour = CacheServiceStub(channel), pb.Ttl(seconds=3600)
        for key, value in (("shop:price", b"7"), ("shop:cart", b"pear;")):
            cache.Set(pb.SetRequest(key=key, value_bytes=value, ttl=hour), timeout=PATIENCE_S)
        assert example.run(*example.main, login=login(secure_cluster)).startswith("price: 7\ncart: pear;apple;\n")
        assert cache.Get(pb.GetRequest(key="shop:cart"), timeout=PATIENCE_S).HasField("ttl")
