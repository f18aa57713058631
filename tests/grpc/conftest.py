"""Generates the stubs of proto/, so that tests can import `cache_pb2`, and gives them clusters."""

import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from clusters import GrpcCluster, SecureCluster

from benches.local_cluster import unused_ports

PROTO = Path(__file__).resolve().parents[2] / "proto"
PORTS = unused_ports()


def pytest_addoption(parser):
    parser.addoption("--binary", type=lambda path: str(Path(path).resolve()), required=True, help="the raftcache to test")
    parser.addoption("--tier", choices=("quick", "ci", "all"), default="quick", help="`all` adds the long tests")


def pytest_configure(config):
    stubs = tempfile.TemporaryDirectory()
    config.add_cleanup(stubs.cleanup)
    outputs = [f"--{plugin}_out={stubs.name}" for plugin in ("python", "pyi", "grpc_python")]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={PROTO}", *outputs, *PROTO.glob("*.proto")], check=True)
    sys.path.insert(0, stubs.name)


def pytest_collection_modifyitems(config, items):
    if config.getoption("tier") != "all":
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_terminal_summary(terminalreporter):
    # .ci/run fails on such a line.
    for report in terminalreporter.stats.get("skipped", []):
        terminalreporter.write_line(f"skipped: {report.nodeid} ({report.longrepr[2].removeprefix('Skipped: ')})")


@contextmanager
def running(kind, binary, directory, settings):
    cluster = kind(binary, PORTS, directory / "cluster")
    cluster.settings = settings
    try:
        cluster.start()
        yield cluster
        cluster.assert_alive()
    finally:
        cluster.stop()


@pytest.fixture(scope="session")
def binary(pytestconfig):
    return pytestconfig.getoption("binary")


@pytest.fixture(scope="session")
def shared_cluster(binary, tmp_path_factory):
    with running(GrpcCluster, binary, tmp_path_factory.mktemp("plain"), {}) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def shared_secure_cluster(binary, tmp_path_factory):
    with running(SecureCluster, binary, tmp_path_factory.mktemp("secure"), {}) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    """Shared, so a test uses keys of its own. It may leave nodes killed or paused."""
    yield shared_cluster
    shared_cluster.heal()


@pytest.fixture
def secure_cluster(shared_secure_cluster):
    """Like `cluster`, with TLS and a password."""
    yield shared_secure_cluster
    shared_secure_cluster.heal()


@pytest.fixture
def new_cluster(binary, tmp_path_factory):
    """Starts a cluster for this test alone, with the given settings."""
    with ExitStack() as stack:
        yield lambda settings=None: stack.enter_context(running(GrpcCluster, binary, tmp_path_factory.mktemp("own"), settings or {}))
