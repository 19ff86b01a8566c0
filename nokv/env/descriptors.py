"""Keeps our files, pipes and sockets off the descriptors of the standard streams.

A new file gets the lowest free descriptor. In a process that has closed its standard output, that is 1, and the next
line that any library prints would then overwrite a log. Moving the descriptor afterwards would leave a moment for that,
and is not possible for those that asyncio opens. So a closed descriptor is filled first.

A daemon may close its streams at any time, so the library does this before each open, and a command at its start.
Compiled code does the same (`nokv/_ext/base/disk.pyx`).
"""

import os


def fill_standard_descriptors() -> None:
    """Open a placeholder on each of the descriptors 0 to 2 that is closed.

    Writes to it fail as they did before, and a program that this process starts still finds the descriptor closed."""
    for number in range(3):
        try:
            os.get_inheritable(number)  # Unlike `fstat`, this keeps the GIL.
        except OSError:
            placeholder = os.open(os.devnull if os.path.exists(os.devnull) else "/", os.O_RDONLY)
            if placeholder > 2:  # Another thread was faster.
                os.close(placeholder)
