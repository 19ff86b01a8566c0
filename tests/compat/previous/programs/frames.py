"""Imports the files that pandas writes."""

import hashlib

import numpy
import pandas
from commands import imported, imported_rows
from report import observe, rng

people = pandas.DataFrame(
    {
        "id": rng.sample(range(1000), 20),
        "name": rng.choices(["Ada", "Grace, B.", "Jörg", None], k=20),
        "score": [rng.uniform(-5, 5) for _ in range(20)],
        "seen": pandas.date_range("2026-01-01", periods=20),
    }
)
people.to_parquet("people.parquet")
people.to_csv("people.csv", index=False)
people.to_json("people.json", orient="records", date_format="iso")
for kind in ("parquet", "csv", "json"):
    observe(f"people in {kind} by id", imported, f"people.{kind}", "--key-column", "id:int")
    observe(f"people in {kind} by number", imported_rows, f"people.{kind}", "--number-rows")

pandas.DataFrame({"key": list("abcde"), "value": list("12345")}).query("key != 'b'").to_parquet("pairs.parquet")
observe("filtered pairs", imported, "pairs.parquet")

masks = numpy.random.default_rng(rng.getrandbits(32)).random((200, 4096), "float32") < 0.02
pandas.DataFrame({"mask": list(masks.astype("int8"))}).to_parquet("masks.parquet")
observe("masks", lambda: hashlib.sha256(b"".join(imported("masks.parquet", "--number-rows").values())).hexdigest())
