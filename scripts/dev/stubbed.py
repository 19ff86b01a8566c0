"""Print the compiled modules that have a stub beside them, for `mypy.stubtest` to check."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STUBS = (stub for stub in ROOT.glob("nokv/_ext/*/*.pyi") if stub.with_suffix(".pyx").exists())

print(*sorted(".".join(stub.relative_to(ROOT).with_suffix("").parts) for stub in STUBS))
