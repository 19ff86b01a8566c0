"""Run a command under the system call filter of Debian's unit for Redis: python sandbox.py COMMAND...

The filter is `@system-service` without `@privileged` and `@resources`, as the installed systemd defines them. Any other
call kills the process with SIGSYS. Children inherit the filter.
"""

import ctypes
import os
import resource
import subprocess
import sys

SANDBOX = [sys.executable, "-S", __file__]
KILL_PROCESS, ALLOW = ctypes.c_uint32(0x80000000), ctypes.c_uint32(0x7FFF0000)


def allowed_calls():
    listing = subprocess.run(["systemd-analyze", "syscall-filter"], capture_output=True, text=True, check=True).stdout
    groups = {}
    for line in listing.splitlines():
        if line.startswith("@"):
            members = groups[line.strip()] = []
        elif line.startswith("#"):  # a list of calls that are in no group follows
            members = []
        elif line.strip() and not line.strip().startswith("#"):
            members.append(line.strip())

    def calls(name):
        return {call for member in groups[name] for call in calls(member)} if name in groups else {name}

    return calls("@system-service") - calls("@privileged") - calls("@resources")


def install():
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(KILL_PROCESS))
    for name in allowed_calls():
        if (number := seccomp.seccomp_syscall_resolve_name(name.encode())) >= 0:
            assert seccomp.seccomp_rule_add(context, ALLOW, number, 0) == 0, name
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    assert seccomp.seccomp_load(context) == 0


if __name__ == "__main__":
    install()
    os.execvp(sys.argv[1], sys.argv[1:])
