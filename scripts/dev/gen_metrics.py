"""Write docs/reference/metrics.md from the table of metrics."""

from pathlib import Path

from nokv.server.catalog import reference

(Path(__file__).resolve().parents[2] / "docs/reference/metrics.md").write_text(reference())
