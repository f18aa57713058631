"""The examples of docs/guide/grpc.md, built by the guide's own commands in a copy of the repository."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
GUIDE = REPOSITORY / "docs/guide/grpc.md"
CALLERS = REPOSITORY / "tests/grpc/callers"
# The first build compiles gRPC for Go.
BUILD_S = 600


def block(mark):
    """The code block of the guide below the comment `mark`."""
    found = re.search(rf"^<!-- {re.escape(mark)} -->\n```\w+\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    assert found, f"the guide has no block marked {mark}"
    return found[1]


class Example:
    def __init__(self, root):
        self.root, self.directory = root, root / "examples/grpc" / self.language
        shutil.copytree(REPOSITORY / "proto", root / "proto")
        self.directory.mkdir(parents=True)
        for file in self.sources():
            shutil.copy(file, self.directory)
        self.environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": ""}

    @classmethod
    def sources(cls):
        files = (REPOSITORY / "examples/grpc" / cls.language).glob(f"*.{cls.suffix}")
        return sorted(file for file in files if "_pb2" not in file.name)

    def generate_stubs(self):
        commands = block(f"not run: tests/grpc runs it for {self.language}")
        subprocess.run(["bash", "-e", "-c", commands], cwd=self.root, env=self.environment, check=True, timeout=BUILD_S)

    def run(self, *command, login=None):
        environment = self.environment | (login or {}) | {"PWD": str(self.directory)}
        done = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=BUILD_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


class Python(Example):
    language, suffix, main = "python", "py", ("python", "main.py")

    def lint(self):
        # The stubs of grpcio-tools have no types for the methods.
        self.run("python", "-m", "grpc_tools.protoc", f"-I{self.root}/proto", "--mypy_out=.", "--mypy_grpc_out=.", "cache.proto")
        self.run("mypy", "--strict", "--cache-dir=/dev/null", *(file.name for file in self.sources()))

    def callers(self):
        return [sys.executable, shutil.copy(CALLERS / "callers.py", self.directory)]


class Go(Example):
    """Builds without modules, because .ci/install gets the libraries from Debian."""

    language, suffix, main = "go", "go", ("go", "run", ".")

    def __init__(self, root):
        for program in ("go", "protoc", "protoc-gen-go", "protoc-gen-go-grpc"):
            if not shutil.which(program):
                pytest.skip(f"no {program}")
        libraries = Path(shutil.which("protoc-gen-go-grpc")).parents[1]
        if not (libraries / "src/google.golang.org/grpc").is_dir():
            pytest.skip(f"no gRPC for Go in {libraries}/src: see .ci/install")
        super().__init__(root)
        (root / "src").mkdir()
        (root / "src/shop").symlink_to(self.directory)
        self.directory = root / "src/shop"
        self.environment |= {"GO111MODULE": "off", "GOPATH": f"{root}:{libraries}", "GOFLAGS": "-trimpath", "CGO_ENABLED": "0"}

    def lint(self):
        assert self.run("gofmt", "-d", *self.sources(), CALLERS / "callers.go") == ""
        self.run("go", "vet", ".")

    def callers(self):
        files = [file.name for file in self.sources() if file.name != "main.go"]
        driver = Path(shutil.copy(CALLERS / "callers.go", self.directory))
        self.run("go", "build", "-o", self.root / "callers", driver.name, *files)
        driver.unlink()
        return [self.root / "callers"]


EXAMPLES = (Python, Go)


def build(kind, tmp_path_factory):
    example = kind(tmp_path_factory.mktemp(kind.language))
    example.generate_stubs()
    return example


def login(cluster):
    """The environment of an example, with a user as in the guide."""
    cluster.add_user("shop", "secret", "~shop:*", "+@read", "+@write")
    return {
        "RAFTCACHE_ADDR": cluster.addresses("grpc"),
        "RAFTCACHE_CACERT": str(cluster.ca),
        "RAFTCACHE_USER": "shop",
        "RAFTCACHE_PASSWORD": "secret",
    }
