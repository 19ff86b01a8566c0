"""Makes the workers of a pool leave a shared directory when the handle that was sent to them closes.

A worker keeps its unpickled handle between tasks (nokv/engine/copies.py), and an idle pool may live for minutes. So a
member that has been pickled locks SENT_BYTE, and a worker keeps its copy only while that byte is locked. The worker
locks KEPT_BYTE meanwhile. The last sender waits for that byte at its close (`Folder.leave`), because its program may
open, copy or remove the directory next.
"""

import contextlib
import time
import weakref

from nokv._ext.shared.controlpage import Descriptor
from nokv.engine.copies import forget
from nokv.engine.shared.folder import KEPT_BYTE, SENT_BYTE, Folder
from nokv.env.hosts import threads_are_safe
from nokv.env.threads import ShieldedThread

POLL_S = 0.05
THREAD = "nokv copy"  # a handle that is dropped on a thread named "nokv-..." would not wait until it has left


def keep_while_sent(folder: Folder, copy: object) -> None:
    """Stop keeping `copy` as soon as no sender has the directory open. `folder` is the copy's membership."""
    if folder.is_copy:
        return
    folder.is_copy = True
    reference = weakref.ref(copy)
    # Without a descriptor or a thread, the copy is not kept at all.
    with contextlib.suppress(OSError, RuntimeError), contextlib.ExitStack() as undo:
        undo.callback(forget, reference)
        mark = undo.enter_context(contextlib.closing(folder.open_page()))
        mark.mark(KEPT_BYTE)
        if mark.is_marked(SENT_BYTE) and threads_are_safe():
            ShieldedThread(target=_keep, args=(folder, mark, reference), name=THREAD, daemon=True).start()
            undo.pop_all()


def _keep(folder: Folder, mark: Descriptor, copy: weakref.ref[object]) -> None:
    """Wait until no sender is left, drop the copy, and only then unlock KEPT_BYTE. This runs on its own thread."""
    with contextlib.closing(mark):
        while mark.is_marked(SENT_BYTE) and not folder.has_left:
            time.sleep(POLL_S)
        forget(copy)
