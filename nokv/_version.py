"""The version of this release. `pyproject.toml` has the same one, and a test compares them."""

__version__ = "0.11.0.dev0"
