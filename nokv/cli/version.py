"""`nokv version`."""

from __future__ import annotations

import platform
import sys

import click

import nokv
from nokv.cli.output import emit, output_option
from nokv.control import FORMATS

__all__ = ["version"]


@click.command()
@output_option
def version(output: str) -> None:
    """Print the versions of NoKV, Python and the main dependencies, and the supported cluster formats."""
    from importlib import metadata

    packages = {}
    for name in (
        "zstandard",
        "grpcio",
        "protobuf",
        "click",
        "msgspec",
        "prometheus-client",
        "prompt-toolkit",
        "pygments",
    ):
        try:
            packages[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            packages[name] = "missing"
    payload = {
        "nokv": nokv.__version__,
        "formats": list(FORMATS),
        "python": platform.python_version(),
        "platform": f"{sys.platform} {platform.machine()}",
        "packages": packages,
    }
    emit(
        "version",
        payload,
        output,
        lambda p: "\n".join(
            [f"nokv      {p['nokv']}", f"formats   {', '.join(p['formats'])}"]
            + [f"python    {p['python']}", f"platform  {p['platform']}"]
            + [f"{name}  {found}" for name, found in packages.items()]
        ),
    )
