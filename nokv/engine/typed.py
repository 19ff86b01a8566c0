"""The name under which programs have annotated typed views. The class is `nokv.Typed`."""

from nokv.api.typed import Typed

__all__ = ["Typed"]
