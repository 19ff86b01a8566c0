"""Processes that die during a compaction, and outside changes to the directory before it is opened again."""

import errno
import itertools
import shutil
from random import Random

import pytest

import nokv
from nokv.env.files import OsFiles
from tests.counts import count, sampled
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CRASH_MODES, CrashFiles, CrashPoint

OPTIONS = {"table_bytes": 4096, "block_bytes": 512, "l0_files_trigger": 4, "value_file_threshold": 300}


def key(n):
    return b"key%05d" % n


def scattered(db, model, rng):
    for _ in range(300):
        name = key(rng.randrange(1500))
        model[name] = db[name] = rng.randbytes(60)


def overwritten(db, model, rng):
    """Write much input that compacts to less than one table."""
    for n in range(1000):
        db.put(key(n), rng.randbytes(60))
    db.flush()
    db.delete_range(key(0), key(980))
    for n in range(980, 1000):
        model[key(n)] = db[key(n)] = rng.randbytes(60)


def mixed(db, model, rng):
    """Write a mix that includes deletes, range deletes and values for value files."""
    for _ in range(300):
        n, kind = rng.randrange(600), rng.random()
        if kind < 0.02:
            last = n + rng.randrange(1, 80)
            db.delete_range(key(n), key(last))
            for each in range(n, last):
                model.pop(key(each), None)
        elif kind < 0.2:
            db.delete(key(n))
            model.pop(key(n), None)
        else:
            model[key(n)] = db[key(n)] = rng.randbytes(rng.choice([60, 60, 400]))


def fill(path, files, write, seed=1, **options):
    """Create a closed directory whose level 0 is due for compaction, and return its contents."""
    model, rng = {}, Random(seed)
    with nokv.open(path, files=files, executor=StepExecutor(), **OPTIONS | options | {"l0_files_trigger": 100}) as db:
        for turn in range(8):
            write(db, model, rng)
            db.flush()
            if turn == 2 and write is mixed:
                db.compact()
    return model


def compact(db):
    db._parts.compactor.submit(db)
    db._parts.compactor.executor.run_all()


def live(files, operations, **options):
    """Compact, and crash after this number of disk operations. Return False if the compaction finished first."""
    db = nokv.open("db", files=files, executor=StepExecutor(), **OPTIONS | options)
    files.crash_at = files.operation_count + operations
    try:
        compact(db)
    except CrashPoint:
        return True
    assert db._access.last_error is None
    files.crash_at = None
    db.close()
    return False


def check(path, files, model, **options):
    """Check that the directory holds `model`, that its compaction finishes, and that no file is left over."""
    with nokv.open(path, files=files, executor=StepExecutor(), **OPTIONS | options) as db:
        assert dict(db) == model
        compact(db)
        assert dict(db) == model and db.get_many(model) == list(model.values())
        assert db.stats()["lsm"]["l0_files"] < 4
        db._versions.check()
        db.check()
        used = {f.number for level in db._versions.current.files() for f in level} | db._versions.values.metas.keys()
        names = db._files.listdir(str(path))
        assert {int(name[:6]) for name in names if name.endswith((".sst", ".val"))} == used
        assert not [name for name in names if name.startswith("COMPACTION")]


@pytest.mark.parametrize("write", sampled([scattered, mixed], 2))
def test_processes_that_all_die_early_finish_a_compaction_together(write):
    files = CrashFiles()
    model = fill("db", files, write)
    for life in itertools.count():
        assert life < 100, "each process begins again"
        if not live(files, 30):
            break
        files = files.crash_clone("process")
    assert life > 3
    check("db", files, model)


def test_progress_is_saved_also_where_nothing_is_written():
    files = CrashFiles()
    model = fill("db", files, overwritten)
    reached = []
    for _ in range(5):
        assert live(files, 3 if not reached else 20)
        files = files.crash_clone("process")
        with nokv.open("db", files=files.crash_clone("process"), executor=StepExecutor(), **OPTIONS) as db:
            left = db._versions.runner.unfinished
            assert left is None or not left.edit.added
            reached.append(b"" if left is None else left.lower)
    assert reached == sorted(set(reached))
    check("db", files, model)


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(3, 30, 300)))
def test_deaths_and_power_losses_at_any_moment(seed):
    rng, files = Random(seed), CrashFiles()
    options = {"level_base_bytes": 8192, "level_growth": 2}  # so that deletes have to reach lower levels
    model = fill("db", files, mixed, seed, **options)
    for life in range(60):
        if not live(files, rng.randrange(1, 60), **options):
            with nokv.open("db", files=files, executor=StepExecutor(), **OPTIONS | {"l0_files_trigger": 100}) as db:
                for _ in range(4):
                    mixed(db, model, rng)
                    db.flush()
        files = files.crash_clone(rng.choice(CRASH_MODES) if life % 4 == 3 else "process", seed=life)
        if life % 10 == 9:
            image = files.crash_clone("process")
            with nokv.open("db", files=image, executor=StepExecutor(), **OPTIONS | options) as db:
                db.sync()  # leftovers stay until a torn manifest has been replaced
            check("db", image, model, **options)


@pytest.mark.long(ci=True)
def test_a_compaction_of_many_tables_saves_few_times():
    files = CrashFiles()
    fill("db", files, scattered)
    before = files.operation_count
    assert not live(files, 1 << 30, table_bytes=64)
    made = [each.path for each in files.operations[before:] if each.kind == "create"]
    assert sum(path.endswith(".sst") for path in made) > 500 and made.count("db/COMPACTION.tmp") < 120


def half_done(path):
    """Create a directory on the real disk whose compaction was stopped after a few tables. Return its contents."""
    model = fill(path, None, scattered)
    with nokv.open(path, executor=StepExecutor(), **OPTIONS) as db:
        versions, made = db._versions, itertools.count()
        new_file = versions.new_file
        versions.new_file = lambda: (next(made) == 10 and versions.runner.stop(), new_file())[1]
        compact(db)
        assert db.stats()["compaction"]["count"] == 0 and dict(db) == model
    assert (path / "COMPACTION").stat().st_size
    return model


def outputs(path):
    return sorted(path.glob("*.sst"))[8:]


def test_a_stopped_compaction_goes_on_with_the_next_open_and_keeps_its_tables(tmp_path):
    model = half_done(tmp_path)
    made, executor = outputs(tmp_path), StepExecutor()
    assert nokv.check(tmp_path).healthy
    with nokv.open(tmp_path, executor=executor, **OPTIONS) as db:
        model[key(0)] = db[key(0)] = b"newer"
        db.flush()
        with db.snapshot() as snapshot:
            executor.run_all()
            assert dict(snapshot) == model
    check(tmp_path, None, model)
    assert len(made) > 5 and all(table.exists() for table in made)


def remove_an_output(path):
    outputs(path)[2].unlink()


def replace_an_output_by_half_a_copy(path):
    table = outputs(path)[2]
    data = table.read_bytes()
    table.unlink()
    table.write_bytes(bytes(1000) + data[1000:])


def cut_the_progress_short(path):
    (path / "COMPACTION").write_bytes((path / "COMPACTION").read_bytes()[:-9])


def remove_the_progress(path):
    (path / "COMPACTION").unlink()


def restore_from_a_copy(path):
    shutil.copytree(path, path.with_name("copy"))
    shutil.rmtree(path)
    path.with_name("copy").rename(path)


def compact_by_hand(path):
    with nokv.open(path, executor=(executor := StepExecutor()), **OPTIONS) as db:
        db.compact()
        executor.run_all()


def bring_the_progress_back_later(path):
    saved = (path / "COMPACTION").read_bytes()
    with nokv.open(path, executor=StepExecutor(inline=True), **OPTIONS):
        assert not (path / "COMPACTION").exists()
    (path / "COMPACTION").write_bytes(saved)


def lose_the_manifest(path):
    next(path.glob("MANIFEST-*")).unlink()
    nokv.repair(path)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "meddle",
    [
        remove_an_output,
        replace_an_output_by_half_a_copy,
        cut_the_progress_short,
        remove_the_progress,
        restore_from_a_copy,
        compact_by_hand,
        bring_the_progress_back_later,
        lose_the_manifest,
    ],
)
def test_progress_that_does_not_fit_costs_only_the_work(tmp_path, meddle):
    model = half_done(tmp_path / "db")
    meddle(tmp_path / "db")
    check(tmp_path / "db", None, model)


def test_a_full_disk_gets_the_room_of_an_unfinished_compaction_back(tmp_path):
    model, files = half_done(tmp_path), FaultFiles(OsFiles())
    files.fail("write", error=errno.ENOSPC, times=None, path=".sst")
    with nokv.open(tmp_path, files=files, executor=StepExecutor(inline=True), **OPTIONS) as db:
        assert not outputs(tmp_path) and not (tmp_path / "COMPACTION").exists()
        assert dict(db) == model


def test_destroy_removes_the_progress(tmp_path):
    half_done(tmp_path / "db")
    assert nokv.destroy(tmp_path / "db") == ()
