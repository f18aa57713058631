"""The manual's commands for Java."""

import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]


def test_no_two_fields_have_the_same_accessor(tmp_path):
    """protoc does not notice such a collision; only javac does."""
    if not shutil.which("protoc"):
        pytest.skip("no protoc")
    page = (REPOSITORY / "docs/reference/grpc.md").read_text()
    commands = re.search(r"runs it for java -->\n```sh\n(.*?)```", page, re.DOTALL)[1]
    (tmp_path / "proto").symlink_to(REPOSITORY / "proto")
    subprocess.run(["sh", "-ec", commands], cwd=tmp_path, check=True)
    subprocess.run(["protoc", "-Iproto/java", "-Iproto", "--java_out=src/main/java", "admin.proto"], cwd=tmp_path, check=True)
    interfaces = (tmp_path / "src/main/java/io/raftcache").glob("*OrBuilder.java")
    methods = Counter((file.name, method) for file in interfaces for method in re.findall(r"\b(?:get|has)\w+\([\w ]*\);", file.read_text()))
    assert ("GetRequestOrBuilder.java", "getKeyRaw();") in methods
    assert [method for method, count in methods.items() if count > 1] == []
