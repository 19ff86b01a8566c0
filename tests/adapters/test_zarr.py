"""zarr's own tests of stores, which come from its package, and arrays on each kind of store."""

import pickle

import numpy
import pytest
import zarr
from zarr.abc.store import RangeByteRequest, SuffixByteRequest
from zarr.core.buffer import cpu
from zarr.testing.store import StoreTests

import nokv
from nokv.compat import zarr as adapter
from nokv.compat.blobs import PIECE_BYTES, Blobs
from nokv.compat.zarr import NoKVStore


class TestNoKVStore(StoreTests[NoKVStore, cpu.Buffer]):
    store_cls = NoKVStore
    buffer_cls = cpu.Buffer

    async def set(self, store, key, value):
        with store.db.transaction() as transaction:
            Blobs(store.db.family("zarr"), str).within(transaction).write((key,), value.to_bytes())

    async def get(self, store, key):
        return cpu.Buffer.from_bytes(Blobs(store.db.family("zarr"), str).read((key,)))

    @pytest.fixture
    def store_kwargs(self, db):
        return {"db": db}

    def test_store_repr(self, store):
        assert repr(store).startswith("NoKVStore('nokv://") and str(store).endswith("/zarr")

    def test_store_supports_writes(self, store):
        assert store.supports_writes

    def test_store_supports_listing(self, store):
        assert store.supports_listing

    async def test_serializable_store(self, store, request):
        if "directory" in request.node.callspec.id:  # Only one handle can write such a directory.
            with pytest.raises(TypeError):
                pickle.dumps(store)
        else:
            await super().test_serializable_store(store)


def test_a_shard_may_be_larger_than_the_longest_value_of_a_transaction(db):
    data = numpy.random.default_rng(1).integers(0, 256, (48, 512, 512), dtype="uint8")
    zarr.create_array(NoKVStore(db), name="images", data=data, chunks=(1, 512, 512), shards=data.shape)
    images = zarr.open_array(NoKVStore(db, read_only=True), path="images", mode="r")
    assert (images[7] == data[7]).all() and (images[:] == data).all()


def test_a_directory_that_is_open_for_reading_gives_its_arrays(tmp_path):
    with nokv.open(tmp_path) as db:
        zarr.create_array(NoKVStore(db), name="a", data=numpy.arange(10))
    with nokv.open(tmp_path, read_only=True) as db:
        store = pickle.loads(pickle.dumps(NoKVStore(db, read_only=True)))  # noqa: S301 (it is our own object)
        assert zarr.open_array(store, path="a", mode="r")[:].tolist() == list(range(10))


async def test_ranges_and_listings_do_not_read_the_other_pieces(nokv_db):
    """The pieces in the middle are removed behind the store's back, and nothing but a whole read notices."""
    store, value = NoKVStore(nokv_db), numpy.random.default_rng(2).bytes(4 * PIECE_BYTES)
    await store.set("a/c/0", cpu.Buffer.from_bytes(value))
    nokv_db.family("zarr").typed(key=(str, str, int), value=bytes).delete_range(
        ("data", "a/c/0", 1), ("data", "a/c/0", 3)
    )
    assert (await store.get("a/c/0", byte_range=RangeByteRequest(5, 50))).to_bytes() == value[5:50]
    assert (await store.get("a/c/0", byte_range=SuffixByteRequest(50))).to_bytes() == value[-50:]
    assert await store.getsize_prefix("a") == len(value)
    assert len(await store.get("a/c/0")) == len(value) // 2


async def test_the_listing_of_a_folder_jumps_over_the_contents_of_its_children(nokv_db, monkeypatch):
    monkeypatch.setattr(adapter, "PAGE_KEYS", 2)
    store, pages = NoKVStore(nokv_db), []
    names = ["g/a", "g/a.b", *(f"g/a/c/{number}" for number in range(40)), "g/a0", "g/zarr.json", "g0", "h/x"]
    for name in names:
        await store.set(name, cpu.Buffer.from_bytes(b""))
    assert [name async for name in store.list()] == sorted(names)
    page = store._page
    monkeypatch.setattr(store, "_page", lambda *bounds: pages.append(bounds) or page(*bounds))
    assert [name async for name in store.list_dir("g")] == ["a", "a.b", "a0", "zarr.json"]
    assert len(pages) <= 4


def test_an_array_does_not_count_a_neighbour_whose_name_begins_with_its_own(nokv_db):
    store = NoKVStore(nokv_db)
    rain = zarr.create_array(store, name="rain", data=numpy.arange(1, 5), chunks=(2,))
    stored_bytes = rain.nbytes_stored()
    zarr.create_array(store, name="rain_max", data=numpy.arange(1, 5), chunks=(2,))
    assert rain.nbytes_stored() == stored_bytes
    assert rain.nchunks_initialized == 2
