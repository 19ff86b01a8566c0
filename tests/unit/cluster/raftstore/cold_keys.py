"""Makes a read of a request queue wait for the disk."""

from nokv._ext.sst.residency import NotInMemory


def miss_once(monkeypatch, module):
    """Let the next attempt of this module to read without waiting find that it needs the disk."""

    def miss(*_arguments):
        monkeypatch.setattr(module, "without_waiting", real)
        raise NotInMemory

    real = module.without_waiting
    monkeypatch.setattr(module, "without_waiting", miss)
