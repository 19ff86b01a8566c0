"""`nokv families | du`: the keys and bytes of each family, and of the prefixes in it."""

import re
import shutil
import sys
from collections import Counter
from operator import itemgetter
from typing import Any

import click

from nokv.api.hidden import RECORDS_FAMILY, counter_key, own_prefix
from nokv.cli.layout import columns, width_of
from nokv.cli.notation import key_formatter, key_word, notation_options
from nokv.cli.output import emit, limit_option, note, output_option, size_text, table, terminal_limit
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import Selection, common_prefix, declared_families, every_family, families_of, select
from nokv.cli.target import Target, target_options, timeout_option
from nokv.cli.usage import FamilyUsage, estimate, largest_prefixes, measure_entries, refine, scan_usage
from nokv.cluster.keytext import typed_text
from nokv.errors import NotSupported

BAR_WIDTH = 20
FRAME_LINES = 5
"""The lines of the screen for the command, the table's head, its total, the note on estimates and the next prompt."""
LINES_MIN = 6
SINGLE_KEYS = 10
"""Without a limit, this many single keys are ranked. Listing all keys is the job of `keys`."""
SHARE_MIN = 0.005
"""An estimated prefix with less than this share of its family rests on too few samples to be listed."""
SHARE_APART = 4 * SHARE_MIN
"""A numbered prefix with this share of its family keeps its own line, and so do those with the same stem."""
ESTIMATED = "~ marks an estimate; --exact reads all keys"
Row = dict[str, Any]
exact_option = click.option("--exact", is_flag=True, help="Read all keys and values instead of estimating.")


@click.command()
@target_options
@exact_option
@timeout_option
@output_option
def families(target: Target, exact: bool, timeout_s: float, output: str) -> None:
    """List the column families, each with its number of keys and the bytes of its keys and values.

    Small families are counted, and large ones are estimated. The family "plain" is the default one. A declared family
    also has the size of its indexes.
    """
    with select(target, write=False, timeout_s=timeout_s) as selection:
        usages = _measure(target, selection, prefix=b"", largest=0, timeout_s=timeout_s, exact=exact)
        indexes = _index_sizes(target, selection, timeout_s, exact=exact)
    rows = [{**_family_row(each), "declared": each.name in indexes, **indexes.get(each.name, {})} for each in usages]
    emit("families", {"families": rows}, output, _families_text)


def _index_sizes(target: Target, selection: Selection, timeout_s: float, *, exact: bool) -> dict[str, Row]:
    """Return the size of all indexes of each declared family, as further fields of its row."""
    sizes = {}
    for name in declared_families(selection.store):
        if target.family in (None, name):
            usage = measure_entries(target, selection.store, own_prefix(name), timeout_s, exact=exact)
            counter = selection.store.family(RECORDS_FAMILY).get(counter_key(name))  # the only row that is no entry
            size = usage.size - (0 if counter is None else len(counter_key(name) + counter))
            sizes[name] = {"index_bytes": max(round(size), 0), "index_bytes_exact": usage.exact}
    return sizes


@click.command()
@click.argument("prefix", metavar="[PREFIX]", default="")
@target_options
@exact_option
@limit_option("prefixes for each family", 10)
@notation_options
@timeout_option
@output_option
def du(prefix: str, target: Target, exact: bool, limit: int, timeout_s: float, output: str) -> None:
    """Show which families and key prefixes take the space. With PREFIX, show the next level below it.

    A prefix ends at a separator such as : or /, or after a part of a typed key. Sizes are those of the present keys and
    values, before compression and replication. They are estimated from a sample, unless there are few keys. --exact
    also lists the largest keys: ten, or as many as --limit says.
    """
    with select(target, write=False, timeout_s=timeout_s) as selection:
        word = key_word(prefix, target.family, "prefix")
        # Each family has its own lines, so the typed keys of another one are no reason to refuse text.
        deciding = [selection] if word.typed is None else every_family(selection.store, target.family)
        wanted = common_prefix(deciding, word)
        usages = _measure(target, selection, wanted, limit or SINGLE_KEYS, timeout_s, exact=exact)
        filled = sorted((usage for usage in usages if usage.keys), key=lambda usage: -usage.size)
        if not filled and output == "table" and (hint := selection.hint(wanted, "du")):
            note(f"hint: {hint}")
        rows = [{**_family_row(usage), "prefixes": _prefix_rows(usage, len(wanted), limit)} for usage in filled]
        indexes = {} if wanted else _index_sizes(target, selection, timeout_s, exact=exact)

        # Only a terminal has a default limit.
        is_default = click.get_current_context().get_parameter_source("limit") is click.core.ParameterSource.DEFAULT
        if limit and is_default and output == "table" and filled:
            if not rows[0]["prefixes"]:  # No prefix stands out, but the largest family should still show some.
                rows[0]["prefixes"] = _rows_of(largest_prefixes(selection.store, filled[0], limit))
            lines = shutil.get_terminal_size().lines - FRAME_LINES
            rows = _fitted(rows, lines - (limit + 2 if exact else 0))

    payload: Row = {
        "prefix": wanted,
        "exact": all(usage.exact for usage in usages),
        "keys": sum(row["keys"] for row in rows),
        "bytes": sum(row["bytes"] for row in rows),
        "families": rows,
        "index_bytes": sum(row["index_bytes"] for row in indexes.values()),
        "index_bytes_exact": all(row["index_bytes_exact"] for row in indexes.values()),
    }
    if exact:
        largest: list[Row] = [
            {"family": usage.name, "key": key, "bytes": size} for usage in usages for size, key in usage.largest
        ]
        payload["largest"] = sorted(largest, key=lambda row: (-row["bytes"], row["key"]))[: limit or SINGLE_KEYS]
    emit("du", payload, output, _du_text)


def _measure(
    target: Target, selection: Selection, prefix: bytes, largest: int, timeout_s: float, *, exact: bool
) -> list[FamilyUsage]:
    """Estimate the target's families, or scan them if `exact`. A scan keeps the `largest` keys of each."""
    store = selection.store
    chosen = {name: number for name, number in families_of(store).items() if target.family in (None, name)}
    try:
        estimates = estimate(target, store, chosen, prefix, timeout_s)
    except NotSupported:
        estimates = []
        note("these servers do not estimate sizes, so all keys are read")
    if estimates and not exact:
        return refine(store, estimates, prefix)
    expected = round(sum(usage.size for usage in estimates))
    done = 0
    with ProgressLine() as line:

        def advance(_keys: int, size: int) -> bool:
            nonlocal done
            done += size
            line.update("reading", done, expected)
            return True

        return [scan_usage(store, name, prefix, largest, advance) for name in chosen]


def _family_row(usage: FamilyUsage) -> Row:
    return {"name": usage.name, "keys": round(usage.keys), "bytes": round(usage.size), "exact": usage.exact}


def _prefix_rows(usage: FamilyUsage, known: int, limit: int) -> list[Row]:
    """Return the largest prefixes. Single keys that do not stand out, as in a family keyed by UUID, are left out.

    `known` is the length of the prefix that the user has asked about.
    """
    rows: list[Row] = []
    joined = [(prefix, size, keys) for prefix, (size, keys) in _joined(usage, known).items()]
    for prefix, size, keys in sorted(joined, key=_largest_first):
        if (limit and len(rows) == limit) or (not usage.exact and size < SHARE_MIN * usage.size):
            break
        stands_out = size > 2 * usage.size / usage.keys  # It has over twice the size of an average key.
        # A single key is listed only if there is room for every prefix, or if it stands out.
        if keys > 1 or len(usage.prefixes) <= (limit or SINGLE_KEYS) or stands_out:
            rows.append({"prefix": prefix, "keys": round(keys), "bytes": round(size)})
    return rows


def _rows_of(prefixes: dict[bytes, tuple[float, float]]) -> list[Row]:
    entries = sorted(((prefix, size, keys) for prefix, (size, keys) in prefixes.items()), key=_largest_first)
    return [{"prefix": prefix, "keys": round(keys), "bytes": round(size)} for prefix, size, keys in entries]


def _fitted(families: list[Row], lines: int) -> list[Row]:
    """Return the families, which come largest first, with as many of their prefixes as fit into these lines.

    A line goes to the family with the most bytes for each line that it has. One that shows as 0 % gets no prefixes."""
    lines = max(lines, LINES_MIN)
    total = sum(family["bytes"] for family in families)

    # 1. The families take at most half of the lines, and the smallest ones share the last of those.
    if len(families) > (room := lines // 2):
        families, others = families[: room - 1], families[room - 1 :]
        sums = {name: sum(family[name] for family in others) for name in ("keys", "bytes")}
        exact = all(family["exact"] for family in others)
        families.append({"name": f"({len(others)} more families)", **sums, "exact": exact, "prefixes": []})

    # 2. Hand out the other lines. A family's first prefix also needs one for the rest of its keys.
    lines -= len(families)
    fitted = [{**family, "prefixes": []} for family in families]
    claims = [
        (family["bytes"] / rank, rank, shown, prefix)
        for family, shown in zip(families, fitted, strict=True)
        if family["bytes"] >= SHARE_MIN * total
        for rank, prefix in enumerate(family["prefixes"], 1)
    ]
    for _, rank, shown, prefix in sorted(claims, key=itemgetter(0), reverse=True):
        lines -= 2 if rank == 1 else 1
        if lines < 0:
            break
        shown["prefixes"].append(prefix)
    return fitted


def _largest_first(entry: tuple[bytes, float, float]) -> tuple[float, bytes]:
    prefix, size, _keys = entry
    return -size, prefix


def _joined(usage: FamilyUsage, known: int) -> dict[bytes, tuple[float, float]]:
    """Return the prefixes with `user1:`, `user2:` and so on joined to `user`, unless one of them stands out.

    The first `known` bytes are the prefix that the user has asked about, and are not examined."""
    # 1. Find the stem of each prefix: `user` for `user1:`, and the whole prefix if it has no such number.
    word = re.compile(rb"[A-Za-z][-_.A-Za-z]*+(?=[0-9])")  # a word that is followed by a digit
    stems = {}
    for prefix in usage.prefixes:
        numbered = word.match(prefix, known)
        stems[prefix] = prefix[: numbered.end()] if numbered else prefix

    # 2. Add each prefix to its stem. It stays apart if one with its stem is large, if no other has its stem, or if it
    #    is a typed key.
    members = Counter(stems.values())
    apart = {stems[prefix] for prefix, (size, _) in usage.prefixes.items() if size >= SHARE_APART * usage.size}
    joined = FamilyUsage(usage.name)
    for prefix, (size, keys) in usage.prefixes.items():
        stem = stems[prefix]
        joined.add(prefix if stem in apart or members[stem] == 1 or typed_text(prefix) else stem, keys, size)
    return joined.prefixes


def _numbers(row: Row, *, exact: bool) -> list[str]:
    return usage_cells(row["keys"], row["bytes"], exact=exact)


def usage_cells(keys: int, size: int, *, exact: bool) -> list[str]:
    """Return the cells for a number of keys and their bytes. Estimates begin with ~."""
    if exact:
        return [f"{keys:,}", size_text(size)]
    return [f"~{round(keys, 3 - len(str(keys))):,}", f"~{size_text(size)}"]  # three significant digits


def aligned(cells: list[list[str]]) -> list[list[str]]:
    """Align all columns but the first to the right."""
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return [[row[0], *map(str.rjust, row[1:], widths[1:], strict=True)] for row in cells]


def _families_text(payload: Row) -> str:
    listed = payload["families"]
    cells = [[row["name"], *_numbers(row, exact=row["exact"])] for row in listed]
    head, *rows = aligned([["family", "keys", "size"], *cells])
    if any(row["declared"] for row in listed):
        head.append("kind")
        for shown, row in zip(rows, listed, strict=True):
            indexes = f", with {_index_size(row)} of indexes" if row.get("index_bytes") else ""
            shown.append("declared" * row["declared"] + indexes)
    is_exact = all(row["exact"] and row.get("index_bytes_exact", True) for row in listed)
    return table(head, rows) + ("" if is_exact else f"\n{ESTIMATED}")


def _index_size(row: Row) -> str:
    return ("" if row["index_bytes_exact"] else "~") + size_text(row["index_bytes"])


def _du_text(payload: Row) -> str:
    """Format the table of families and prefixes, followed by the largest keys if the payload has them."""
    if not payload["families"]:
        return "no keys"
    parts = [(label, row, family["exact"]) for family in payload["families"] for label, row in _parts(family)]
    shares = [row["bytes"] / max(payload["bytes"], 1) for _, row, _ in parts]
    cells = [["family, prefix", "keys", "size", "share"]]
    for (label, row, exact), share in zip(parts, shares, strict=True):
        cells.append([label, *_numbers(row, exact=exact), f"{share:.0%}"])
    cells = aligned([*cells, ["total", *_numbers(payload, exact=payload["exact"]), ""]])
    head, *rows, total = cells

    # Each row ends with a bar for its share, in the room that the screen has left.
    room = columns() - max(width_of("  ".join(row)) for row in cells) - 3 if sys.stdout.isatty() else BAR_WIDTH
    block = "█" if (sys.stdout.encoding or "utf-8").lower().startswith("utf") else "#"
    barred = [[*row, block * round(share * min(room, BAR_WIDTH))] for row, share in zip(rows, shares, strict=True)]
    text = table([*head, ""], [*barred, [*total, ""]])
    if payload["index_bytes"]:
        text += f"\nindexes take another {_index_size(payload)}, which describe lists"

    if "largest" in payload:
        largest = [(_shown(row["key"]), row["family"], size_text(row["bytes"])) for row in payload["largest"]]
        text += "\n\n" + table(["largest keys", "family", "size"], largest)
    return text if payload["exact"] and payload["index_bytes_exact"] else f"{text}\n{ESTIMATED}"


def _parts(family: Row) -> list[tuple[str, Row]]:
    """Return the label and the numbers of a family, of each listed prefix, and of the remaining keys."""
    prefixes = family["prefixes"]
    parts = [(family["name"], family), *((f"  {_shown(row['prefix'])}", row) for row in prefixes)]
    unlisted = {name: family[name] - sum(row[name] for row in prefixes) for name in ("keys", "bytes")}
    rounding = 0 if family["exact"] else len(prefixes)  # Each estimate was rounded to a whole byte.
    if prefixes and unlisted["keys"] > 0 and unlisted["bytes"] > rounding:
        parts.append(("  (the rest)", unlisted))
    return parts


def _shown(key: bytes) -> str:
    return key_formatter(in_pipes=True)(key, limit=terminal_limit(60))
