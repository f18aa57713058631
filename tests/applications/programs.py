"""Other programs: whether they are installed, and their processes."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress


class Unavailable(Exception):
    """This machine lacks a program or a permission."""


def require(what, command, env=None):
    if not shutil.which(command[0]) or subprocess.run(command, env=env, capture_output=True, check=False).returncode:
        raise Unavailable(f"{what} is not installed")


@contextmanager
def spawned(command, **options):
    """Kills the process and its children at the end."""
    process = subprocess.Popen(list(map(str, command)), process_group=0, **{"stdin": subprocess.DEVNULL, **options})
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
