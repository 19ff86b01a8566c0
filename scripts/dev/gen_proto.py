"""Generate `nokv/pb` from `proto/nokv/pb`. The result refuses a grpcio or protobuf that is older than the generator's.

    python scripts/dev/gen_proto.py            write nokv/pb
    python scripts/dev/gen_proto.py --out DIR  write DIR/nokv/pb instead (the staleness test compares the two)

The protos are in proto/nokv/pb so that the generated imports read `from nokv.pb import ...` and the file names in the
process-wide descriptor pool cannot collide with another package's `meta.proto`. Those that other languages need have a
symbolic link in nokv/pb, which puts them into the wheel.
"""

import argparse
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WITHOUT_STUBS = ("meta", "diagnostics", "etcd")  # two have no service, and etcd's method paths are not in our package


def generate(out: Path) -> None:
    """Write the modules below `out`/nokv/pb. Raises SystemExit if protoc refuses."""
    import grpc_tools
    from grpc_tools import protoc

    (out / "nokv" / "pb").mkdir(parents=True, exist_ok=True)
    arguments = [
        "protoc",
        f"-I{ROOT / 'proto'}",
        f"-I{Path(grpc_tools.__file__).parent / '_proto'}",
        f"--python_out={out}",
        f"--grpc_python_out={out}",
        f"--pyi_out={out}",
        *sorted(str(p) for p in (ROOT / "proto" / "nokv" / "pb").glob("*.proto")),
    ]
    if protoc.main(arguments) != 0:
        raise SystemExit("protoc failed")
    for name in WITHOUT_STUBS:
        (out / "nokv" / "pb" / f"{name}_pb2_grpc.py").unlink()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=ROOT)
    generate(parser.parse_args().out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
