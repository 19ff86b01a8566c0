"""A transport for a connection of the Redis gateway that needs no socket."""

import asyncio
from types import SimpleNamespace


class Transport(asyncio.Transport):
    def __init__(self):
        super().__init__({"socket": SimpleNamespace(setsockopt=lambda *_: None)})
        self.lines = []

    def get_write_buffer_size(self):
        return 0

    def pause_reading(self):
        pass

    resume_reading = pause_reading

    def is_closing(self):
        return False

    def write(self, data):
        self.lines += data.decode().splitlines()
