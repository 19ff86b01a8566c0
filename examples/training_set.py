"""Stores a set of images once, and feeds shuffled batches of them to worker processes, as a data loader does.

`Images` has the two methods that PyTorch's `DataLoader` asks of a data set, so it can be passed to one unchanged.
"""

import random
import tempfile
import zlib
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import nokv

IMAGES, BATCH_SIZE, WORKERS = 512, 32, 2
IMAGE_BYTES = 30_000


def read_image(number: int) -> bytes:
    """Stand in for reading a JPEG file, whose bytes do not compress either."""
    return random.Random(number).randbytes(IMAGE_BYTES)


class Images:
    """A data set over a read-only handle. A forked worker inherits the handle, and a spawned one unpickles it."""

    def __init__(self, db: nokv.DB) -> None:
        self._images = db.family("images").typed(key=int, value=bytes)
        self._count = self._images.count()

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, number: int) -> bytes:
        return self._images[number]


def start_worker(images: Images) -> None:
    global worker_images
    worker_images = images


def load_batch(numbers: list[int]) -> list[int]:
    """Read one batch. A checksum stands in for decoding each image."""
    return [zlib.crc32(worker_images[number]) for number in numbers]


def run_epoch(images: Images, start_method: str) -> int:
    """Read every image once, in a random order, and return how many were as they had been stored."""
    order = random.sample(range(len(images)), len(images))
    batches = [order[at : at + BATCH_SIZE] for at in range(0, len(order), BATCH_SIZE)]
    with ProcessPoolExecutor(WORKERS, get_context(start_method), start_worker, (images,)) as workers:
        checksums = [checksum for batch in workers.map(load_batch, batches) for checksum in batch]
    return sum(checksum == zlib.crc32(read_image(number)) for number, checksum in zip(order, checksums, strict=True))


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        with nokv.open(folder) as db:
            stored = db.family("images", create=True).typed(key=int, value=bytes)
            stored.put_many(((number, read_image(number)) for number in range(IMAGES)), atomic=False, bulk=True)
        with nokv.open(folder, read_only=True) as db:
            images = Images(db)
            forked, spawned = run_epoch(images, "fork"), run_epoch(images, "spawn")
    print(f"forked workers have read {forked} images, and spawned ones {spawned}")


if __name__ == "__main__":
    main()
