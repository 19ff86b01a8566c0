"""Write the manual's pages of metrics from the tables of metrics."""

from pathlib import Path

from nokv.server.catalog import pages

for path, text in pages().items():
    (Path(__file__).resolve().parents[2] / path).write_text(text)
