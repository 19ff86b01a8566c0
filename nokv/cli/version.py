"""`nokv version`: print the versions that a bug report needs."""

import platform
import sys

import click

import nokv
from nokv.cli.output import emit, output_option
from nokv.cluster.control import FORMATS

PACKAGES = ("zstandard", "grpcio", "protobuf", "click", "msgspec", "prometheus-client", "prompt-toolkit", "pygments")


@click.command()
@output_option
def version(output: str) -> None:
    """Print the versions of NoKV, Python and the main dependencies, and the supported cluster formats."""
    from importlib import metadata

    packages = {}
    for name in PACKAGES:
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
    lines = [f"nokv      {nokv.__version__}", f"formats   {', '.join(FORMATS)}"]
    lines += [f"python    {payload['python']}", f"platform  {payload['platform']}"]
    lines += [f"{name}  {release}" for name, release in packages.items()]
    emit("version", payload, output, lambda _: "\n".join(lines))
