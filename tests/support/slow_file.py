"""A FUSE file system of one file, which answers its reads in rounds, as a disk with a long latency would.

It runs in a process of its own, because a thread could not answer a page fault that holds the GIL.
"""

import contextlib
import ctypes
import errno
import mmap
import os
import select
import struct
import subprocess
import sys

GETATTR, OPEN, READ, INIT = 3, 14, 15, 26  # from linux/fuse.h
UNANSWERED = {2, 36, 42}  # FORGET, INTERRUPT and BATCH_FORGET
ASYNC_READ, KEEP_CACHE, MNT_DETACH = 1, 2, 2
ROUND_S = 0.025  # a round ends when no request has come for this long


@contextlib.contextmanager
def slow_file(path):
    """Mount over `path` a file with the same bytes. Yield a function that returns the number of rounds so far.

    Raise PermissionError or FileNotFoundError if this process cannot mount it."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as stack:
        source, device = stack.enter_context(open(path, "rb")), stack.enter_context(open("/dev/fuse", "r+b", 0))
        counter = os.memfd_create("rounds")
        stack.callback(os.close, counter)
        os.ftruncate(counter, 8)
        options = b"fd=%d,rootmode=100644,user_id=%d,group_id=%d" % (device.fileno(), os.getuid(), os.getgid())
        if libc.mount(b"slow", os.fsencode(path), b"fuse", ctypes.c_ulong(0), options):
            raise PermissionError(os.strerror(ctypes.get_errno()))
        stack.callback(libc.umount2, os.fsencode(path), MNT_DETACH)
        descriptors = (device.fileno(), source.fileno(), counter)
        server = subprocess.Popen([sys.executable, __file__, *map(str, descriptors)], pass_fds=descriptors)
        stack.callback(server.wait)
        stack.callback(server.kill)
        device.close()  # now the end of the server fails all requests
        yield lambda: int.from_bytes(os.pread(counter, 8, 0))


def serve(device, source, counter):
    def answer(unique, body=b"", error=0):
        os.write(device, struct.pack("<IiQ", 16 + len(body), -error, unique) + body)

    size, pending, rounds = os.fstat(source).st_size, [], 0
    while True:
        if pending and not select.select([device], [], [], ROUND_S)[0]:
            rounds += 1
            os.pwrite(counter, rounds.to_bytes(8), 0)
            for unique, offset, count in pending:
                answer(unique, os.pread(source, count, offset))
            pending.clear()
        request = os.read(device, 1 << 20)
        opcode, unique = struct.unpack_from("<IQ", request, 4)
        if opcode == READ:
            pending.append((unique, *struct.unpack_from("<QI", request, 48)))
        elif opcode == INIT:  # zeros keep the default limits of pending requests
            answer(unique, struct.pack("<4IHHI40x", 7, 31, 128 << 10, ASYNC_READ, 0, 0, mmap.PAGESIZE))
        elif opcode == GETATTR:
            answer(unique, struct.pack("<Q8xQQ44xII20x", 3600, 1, size, 0o100644, 1))
        elif opcode == OPEN:
            answer(unique, struct.pack("<QI4x", 0, KEEP_CACHE))
        elif opcode not in UNANSWERED:
            answer(unique, error=errno.ENOSYS)


if __name__ == "__main__":
    serve(*map(int, sys.argv[1:]))
