"""Logging for server processes. structlog renders the standard records, as JSON unless stderr is a terminal."""

import logging
import sys

import structlog

from nokv.api.literal import printable


def _for_terminal(render: structlog.types.Processor) -> structlog.types.Processor:
    """Escape control characters before rendering, because a message can quote what a client sent."""

    def escaped(logger: object, method: str, event: structlog.types.EventDict) -> str:
        for name, value in event.items():
            if isinstance(value, str):
                event[name] = "\n".join(map(printable, value.split("\n")))
        return str(render(logger, method, event))

    return escaped


def configure_logging(level: str = "info") -> None:
    """Set up logging to stderr. Call this once, before the server starts."""
    shared: list[structlog.types.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.add_log_level,
        structlog.stdlib.ExtraAdder(),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderer: structlog.types.Processor = (
        _for_terminal(structlog.dev.ConsoleRenderer()) if sys.stderr.isatty() else structlog.processors.JSONRenderer()
    )
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=shared,
        processors=[
            structlog.stdlib.ProcessorFormatter.remove_processors_meta,
            structlog.processors.format_exc_info,
            renderer,
        ],
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.getLogger("asyncio").setLevel(logging.WARNING)
