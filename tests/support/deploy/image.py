"""Stands in for the image, because the tests have no container engine.

The Containerfile's build stage runs on this machine, with the same version of Python, and with
its paths moved into a temporary folder. The last stage only provides the variables and the command.
The nats-server of the tests stands in for the program in the image `nats`.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

from pyesdb.cluster.nats.process import find_program
from tests.support.deploy.files import ROOT, read_instructions

_PATHS = re.compile(r"(?<![\w/])(/source|/data|/etc/pyesdb|/var/lib/pyesdb)\b")


def relocate(text: str, root: Path, installation: Path) -> str:
    """Move the paths of a container or a service below `root`."""
    return _PATHS.sub(rf"{root}\1", text).replace("/opt/pyesdb", str(installation))


class Image(NamedTuple):
    """What a container starts with."""

    installation: Path
    """The folder that is /opt/pyesdb in the image."""
    variables: dict[str, str]
    command: list[str]


def build_image(folder: Path) -> Image:
    """Run the build stage, which installs the package from its index like any user."""
    instructions, installation = read_instructions(), folder / "pyesdb"
    _, first, last = [number for number, (name, _) in enumerate(instructions) if name == "FROM"]
    assert instructions[first][1].startswith(f"python:{sysconfig.get_python_version()}-")
    (folder / "bin").mkdir()
    (folder / "bin" / "python").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    (folder / "bin" / "python").chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder / 'bin'}:{os.environ['PATH']}"}
    environment.pop("PYTHONPATH", None)
    for name, arguments in instructions[first + 1 : last]:
        line = relocate(arguments, folder, installation)
        if name == "COPY" and line.startswith("--from=nats /nats-server "):
            shutil.copy(find_program()[0], line.split()[-1])
        elif name == "COPY":
            _copy(*line.split())
        else:
            assert name == "RUN"
            subprocess.run(["sh", "-ec", line], env=environment, cwd=folder, check=True)
    final = instructions[last:]
    variables = dict([arguments.split("=") for name, arguments in final if name == "ENV"])
    variables["PATH"] = variables["PATH"].replace("$PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    return Image(installation, variables, json.loads(dict(final)["CMD"]))


def _copy(*paths: str) -> None:
    *sources, target = paths
    for source in sources:
        if (ROOT / source).is_dir():
            shutil.copytree(ROOT / source, target, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            Path(target).mkdir(exist_ok=True)
            shutil.copy(ROOT / source, target)
