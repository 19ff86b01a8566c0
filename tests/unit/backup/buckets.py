"""A bucket for followed backups, and ways to damage it."""

from nokv.backup.storage import FolderStorage
from nokv.errors import Unavailable


class Bucket(FolderStorage):
    """Counts its requests, and fails them all while it is down."""

    def __init__(self, path):
        super().__init__(str(path))
        self.is_down, self.requests = False, []

    def request(self, kind):
        self.requests.append(kind)
        if self.is_down:
            raise Unavailable("the bucket is down")

    def list(self, folder=""):
        self.request("list")
        return super().list(folder)

    def read(self, path):
        self.request("read")
        return super().read(path)

    def write(self, path, data, *, private):
        self.request("write")
        super().write(path, data, private=private)


def damage_in_each_way(files):
    """Damage these files in turn, yield a description, and undo it."""
    for file, other in zip(files, [*files[1:], files[0]], strict=True):
        intact, others = file.read_bytes(), other.read_bytes()
        altered = bytearray(intact)
        altered[len(intact) // 2] ^= 1
        for how, wrong in {
            "missing": None,
            "cut": intact[:-1],
            "empty": b"",
            "altered": altered,
            "swapped": others,
        }.items():
            file.unlink()
            if wrong is not None:
                file.write_bytes(wrong)
            yield f"{file.name} is {how}"
            file.write_bytes(intact)
