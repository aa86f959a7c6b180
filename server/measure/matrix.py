"""Reads a matrix of link bandwidths from a CSV file, as people write it and as spreadsheets save it.

The matrix is the smallest block of cells that holds all numbers. All other text, wherever it is and also in comments,
is searched for the workers' names and the unit. If that text or the diagonal casts doubt on the unit, the order of the
columns or the number of workers, the file is refused with an error that names the line.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Iterable, Sequence
from decimal import Decimal
from itertools import product
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvstore.errors import ParameterError
from kvstore.units import MEGABYTES_PER_SECOND, AmbiguousError

Matrix = NDArray[np.float64]

# The cells that count as empty, and those that also count as a placeholder for a missing value.
_BLANK = ("", "-", "--", "\N{EN DASH}", "\N{EM DASH}", "x", "n/a", "na", "#n/a")
_MISSING = (*_BLANK, "nan", "none", "null", "?")
_RATE = r"(?:[kmgt]i?)?(?:bits?|bytes?|b)(?:/s|/sec|/second|ps)|[kmgt]i?bits?"
"""Matches a unit of bandwidth, such as MB/s, Mbps or gbit."""
_NUMERIC = re.compile(
    rf"[~<>\N{{ALMOST EQUAL TO}}]?\s*[+-]?\.?\d[\d.,]*(e[+-]?\d+)?\s*({_RATE}|[kmgt]i?(byte|b)?s?(/s|ps)?)?[*?]?",
    re.IGNORECASE,
)
"""Matches a cell that is meant as a value, even if it cannot be read as one."""
_UNIT_LIKE = re.compile(
    r"(?P<amount>(?<![\w.-])[x*]?\d[\d.,^]*\s*)?(?<![^\W\d_])(?P<unit>"
    r"(?:(?:[kmgt]i?|kilo|mega|giga|tera|kibi|mebi|gibi)?(?:bit|byte|octet)s?|[kmgt]i?b)"
    r"(?:ps|(?:\s*/\s*|[\s_]per[\s_])[a-z]+|[\s_]?s)?|bps|[a-z]{1,3}/s(?:ec)?"
    r")(?![^\W\d_])",
    re.IGNORECASE,
)
"""Matches text that may be meant as a unit. It is one if it matches `_RATE` and follows no amount."""
_SUMMARIES = ("total", "sum", "mean", "average", "min", "max")
"""The labels of rows that hold totals, and not a worker's links."""
_LINK_ENDS = re.compile(r"(src|source|from|sender|client)\S* (dst|dest|target|to|receiver|server)\S*")
"""Matches the headings of the first two columns in a list of links, such as "src dst"."""


class _Row(NamedTuple):
    """One row of the file: its line number, counted from 1, its stripped cells, and its trailing comment."""

    line: int
    cells: list[str]
    comment: str = ""

    def at(self, columns: Iterable[int]) -> list[str]:
        """Return the cells in `columns`, with "" for a column beyond the row's end."""
        return [self.cells[column] if column < len(self.cells) else "" for column in columns]


def read_speeds(path: Path) -> Matrix:
    """Read a CSV file, and return the symmetric matrix of bandwidths between all workers in MB/s.

    0 means no link. Row i, column j is the link from i to j, and the slower direction counts. The diagonal is ignored,
    and one triangle may be left empty or zero.

    Raises:
        ParameterError: The file cannot be read or is ambiguous. The message names the line and column.
    """
    try:
        return _symmetric(_rows(_decoded(path.read_bytes())))
    except OSError as error:
        reason = f"{error.strerror}; expected uniform, cities or a CSV file"
    except (ValueError, csv.Error) as error:
        reason = str(error)
    raise ParameterError(f"--matrix {path}: {reason}", parameter="matrix", given=str(path))


def _decoded(data: bytes) -> str:
    """Decode the file as UTF-16 if it has that byte order mark, else as UTF-8, else as Latin-1.

    Raises `ValueError` for a spreadsheet's workbook file.
    """
    # These are the signatures of .xlsx (a zip archive) and .xls files.
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise ValueError("this is a workbook; save the sheet as CSV")
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError:
        return data.decode("latin-1")  # A wrong guess affects only names.


def _is_number(cell: str) -> bool:
    """Return whether `cell` looks like a number, possibly with a unit. An IP address does not count.

    It only matches `_NUMERIC`, so a cell such as '~5' or '1,2,3' counts even if it cannot be parsed.
    """
    return _NUMERIC.fullmatch(cell) is not None and (cell.count(".") < 2 or "," in cell)


def _rows(text: str) -> list[_Row]:
    """Split `text` into rows of cells and comments, using the delimiter that yields the most numbers.

    The candidates are comma, semicolon, tab, `|` and space. Non-breaking spaces and apostrophes that separate thousands
    are removed first. A `#` starts a comment only at the start of a line, or after nothing but numbers.
    """
    # Remove thousands separators, and DOS's end-of-file character.
    text = re.sub(r"(?<=\d)[\u00a0\u202f'](?=\d{3})|\x1a", "", text)

    # A `#` after only numbers starts a comment, unless it begins a spreadsheet's error such as #N/A or #DIV/0!.
    lines = []
    comments = []
    for line in text.splitlines():
        commented = re.match(r"([\d\s.,;eE+-]*)#(?!N/A|[A-Z/0]+[!?])(.*)", line)
        lines.append((commented[1] if commented else line).strip(" "))
        comments.append(commented[2] if commented else "")

    def split(delimiter: str) -> list[_Row]:
        """Return the rows that result from parsing the lines as CSV with `delimiter`."""
        reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
        return [
            _Row(reader.line_num, [cell.strip() for cell in cells], comments[reader.line_num - 1]) for cells in reader
        ]

    def score(rows: list[_Row]) -> tuple[int, int]:
        """Return a key that ranks a split higher for more numeric cells, and then for fewer non-empty cells."""
        filled = [cell for row in rows for cell in row.cells if cell]
        return sum(map(_is_number, filled)), -len(filled)

    return max((split(delimiter) for delimiter in ",;\t| " if delimiter == "," or delimiter in text), key=score)


def _counts_up(cells: Sequence[str]) -> bool:
    """Return whether `cells` are at least two consecutive integers, starting at 0 or 1."""
    return len(cells) > 1 and any(list(cells) == [str(start + n) for n in range(len(cells))] for start in (0, 1))


def _zero_diagonal(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether no cell on the diagonal of `rows` contains a nonzero digit."""
    return not any(re.search("[1-9]", cell) for n, row in enumerate(rows) for cell in row[n : n + 1])


def _without_ranks(rows: list[_Row]) -> list[_Row]:
    """Turn ranks that label the first row or column, as pandas writes them, into names such as "rank 0".

    The rows are modified in place and returned, so that the labels no longer count as numbers. Raises `ValueError` if a
    line may hold either ranks or bandwidths.
    """
    first, *rest = (row for row in rows if any(map(_is_number, row.cells)))
    top_cells = first.cells
    left_cells = [row.cells[0] for row in rest]

    # Ranks label both sides if the same ranks are along the top and down the left, with no number in the corner.
    if _counts_up(left_cells) and top_cells[1:] == left_cells and not _is_number(top_cells[0]):
        diagonal = [cell for n, row in enumerate((first, *rest)) for cell in row.cells[n : n + 1]]
        if len(left_cells) == 2 and not any(diagonal):
            raise ValueError(f"line {first.line} may hold ranks or bandwidths; write 0 on the diagonal")
        ranks_on_top = ranks_on_left = True
    else:
        # Otherwise they label one side if they count up, and the rest is a square with a zero diagonal.
        ranks_on_top = (
            _counts_up(top_cells) and len(rest) == len(top_cells) and _zero_diagonal([row.cells for row in rest])
        )
        beside = [row.cells[1:] for row in (first, *rest)]
        ranks_on_left = (
            _counts_up([top_cells[0], *left_cells]) and len(top_cells) == len(rest) + 2 and _zero_diagonal(beside)
        )

    for row in (first, *rest) if ranks_on_left else ():
        row.cells[0] = f"rank {row.cells[0]}"
    if ranks_on_top:
        first.cells[:] = [f"rank {cell}" for cell in top_cells]
    return rows


def _symmetric(rows: list[_Row]) -> Matrix:
    """Extract the block of numbers from `rows`, and return it as a symmetric matrix in MB/s with a zero diagonal.

    Columns are reordered by their names, an empty triangle is mirrored, and each link gets the speed of its slower
    direction. Raises `ValueError` if the block is not square, is incomplete or ambiguous, or has no link.
    """
    if not any(_is_number(cell) for row in rows for cell in row.cells):
        raise ValueError("the file holds no numbers")

    # Find the block of numbers, which must be square.
    rows = _without_ranks(rows)
    data = [row for row in rows if any(map(_is_number, row.cells))]
    columns = sorted({n for row in data for n, cell in enumerate(row.cells) if _is_number(cell)})
    for row in data:
        if summary := next((cell for cell in row.cells if cell.lower() in _SUMMARIES), None):
            raise ValueError(f"line {row.line}: the row {summary!r} is not a worker; remove all totals")
    if len(data) != len(columns):
        raise ValueError(
            f"lines {data[0].line} to {data[-1].line} have {len(data)} rows and {len(columns)} columns of numbers; "
            "expected one row and one column for each worker"
        )

    # Read the values in the file's unit. A worker's name that consists only of letters must not be taken for a unit.
    header, row_names, column_names = _names(rows, data, columns)
    complete_names = [names for names in (row_names, column_names) if len(set(names) - {""}) == len(data)]
    bare_names = {name for names in complete_names for name in names if name.isalpha()}
    speeds = _values(data, columns, _unit(rows, data, bare_names))

    # Match the columns to the rows by their names. Otherwise the block may be a triangle without its diagonal.
    if sorted(row_names) == sorted(column_names) and len(set(row_names)) == len(data) > 1:
        order = [column_names.index(name) for name in row_names]
        speeds = speeds[:, order]
        columns = [columns[n] for n in order]
    elif (triangle := _without_diagonal(speeds, data, columns, row_names, column_names)) is not None:
        _check_no_worker_is_dropped(rows, data, header, len(triangle))
        return triangle
    else:
        _check_order(speeds, data, row_names, column_names)
    _check_no_worker_is_dropped(rows, data, header, len(speeds))

    # If one triangle is empty or zero, mirror the other.
    np.fill_diagonal(speeds, 0)
    for half in (np.triu(speeds), np.tril(speeds)):
        if not np.nan_to_num(speeds - half).any() and not np.isnan(half).any():
            speeds = half + half.T
            break

    # Report the first cell that is still empty.
    for row, column in np.argwhere(np.isnan(speeds))[:1]:
        place = f"line {data[row].line}, column {columns[column] + 1}"
        raise ValueError(f"{place} is empty; write the bandwidth, or 0 if there is no link")
    speeds = np.minimum(speeds, speeds.T)
    if not speeds.any():
        raise ValueError("no two workers have a link in both directions")
    return speeds


def _names(rows: list[_Row], data: list[_Row], columns: list[int]) -> tuple[_Row, list[str], list[str]]:
    """Return the header row, and the lowercase names of the block's rows and columns, with '' for no name.

    Names may be on any side of the block. They are taken from the row and the column of text that have the most names
    in common.
    """

    def names(cells: Iterable[str]) -> list[str]:
        """Return `cells` in lower case, with '' for a dash."""
        return ["" if cell.lower() in ("", "-", "--") else cell.lower() for cell in cells]

    def over_columns(row: _Row) -> list[str]:
        """Return the names that the text `row` gives to the block's columns.

        They are its non-empty cells if there is exactly one for each column, and otherwise its cells at the block's
        columns. They are in lower case, with '' for a dash.
        """
        filled = [cell for cell in row.cells if cell]
        return names(filled if len(filled) == len(columns) else row.at(columns))  # R omits the corner's cell.

    # Try each row of text with each column of text, or with none. Prefer the most common names, then the fullest row
    # above the block, then the most row names.
    width = max(len(row.cells) for row in data)
    side_columns = [names(row.at([n])[0] for row in data) for n in range(width) if n not in columns]
    text_rows = [row for row in rows if not any(map(_is_number, row.cells))]
    header, row_names = max(
        product([_Row(0, []), *reversed(text_rows)], [[""] * len(data), *side_columns]),
        key=lambda pair: (
            len(set(over_columns(pair[0])) & set(pair[1]) - {"", *_MISSING}),
            sum(map(bool, pair[0].cells)) * (pair[0].line < data[0].line),
            sum(name not in _MISSING for name in pair[1]),
        ),
    )
    return header, row_names, over_columns(header)


def _check_order(block: Matrix, data: list[_Row], row_names: list[str], column_names: list[str]) -> None:
    """Raise `ValueError` if anything suggests that column i of `block` is not the worker of row i.

    This is for a block whose names do not confirm the order. It is refused if a name has different positions in rows
    and columns, if it looks like a list of links, or if each row's only zero lies off the diagonal.
    """
    for row, name, column_name in zip(data, row_names, column_names, strict=True):
        if name and name != column_name and name in column_names:
            raise ValueError(
                f"line {row.line} is named {name!r}, but the column at the same position is named {column_name!r}; "
                "give rows and columns the same names, each once"
            )

    # A zero diagonal or a symmetric block confirms the order.
    empty = np.nan_to_num(block) == 0
    if np.diag(empty).all() or np.array_equal(block, block.T, equal_nan=True):
        return

    # In a list of links, the first two columns hold distinct pairs of small integers.
    lines = f"lines {data[0].line} to {data[-1].line}"
    link_ends = block[:, :2]
    are_ranks = np.isin(link_ends, range(2 * len(block) + 1)).all() and (link_ends[:, 0] != link_ends[:, 1]).all()
    if (are_ranks and len(np.unique(link_ends, axis=0)) == len(block) > 2) or _LINK_ENDS.fullmatch(
        " ".join(column_names[:2])
    ):
        raise ValueError(
            f"{lines} look like a list of links; write a matrix with one row and one column for each worker, and 0 on "
            "the diagonal"
        )

    if (empty.sum(axis=0) == 1).all() and (empty.sum(axis=1) == 1).all():
        raise ValueError(
            f"{lines} each have one 0 or empty cell, but not on the diagonal; put the columns in the order of the "
            "rows, or give both the same names"
        )


def _check_no_worker_is_dropped(rows: list[_Row], data: list[_Row], header: _Row, workers: int) -> None:
    """Raise `ValueError` if a worker's line has no numbers, and so was left out of the block.

    Only a triangle without its diagonal may have one such line. `workers` is the size of the resulting matrix.
    """
    names = {cell.lower() for cell in header.cells} - set(_MISSING)

    def is_a_workers(row: _Row) -> bool:
        """Return whether `row` looks like a worker's line without values: only placeholders, and at most one name."""
        filled = [cell.lower() for cell in row.cells if cell]
        values = [cell for cell in filled if cell not in names]

        # The row is either a known name with placeholders after the header, or only placeholders after the first data
        # row.
        if len(filled) - len(values) == 1 and row.line > header.line:
            return set(values) <= set(_MISSING)
        return len(values) > 1 and set(filled) <= set(_MISSING) and row.line > data[0].line

    # Skip the one such line that a triangle without its diagonal has.
    for row in [row for row in rows if is_a_workers(row)][workers - len(data) :]:
        raise ValueError(f"line {row.line} has no bandwidths; write them, or remove this worker's row and column")


def _without_diagonal(
    block: Matrix, data: list[_Row], columns: list[int], row_names: list[str], column_names: list[str]
) -> Matrix | None:
    """Return the whole symmetric matrix if `block` is one triangle of it without the diagonal, or else None.

    Such a block has one row and one column fewer than there are workers. It is recognized by its names, or by an empty
    column beside it. Raises `ValueError` for a triangle that may or may not include the diagonal.
    """
    # A block with an empty or zero diagonal is an ordinary matrix.
    filled = ~np.isnan(block)
    upper = np.triu(np.ones(block.shape, bool))
    if not np.nan_to_num(np.diag(block)).any():
        return None

    # Check on each side whether the diagonal's empty column is there.
    widest = max(len(row.cells) for row in data)
    empty_on_left, empty_on_right = (
        0 <= column < widest and all(row.at([column])[0].lower() in _MISSING for row in data)
        for column in (columns[0] - 1, columns[-1] + 1)
    )

    # In such a triangle the row names and the column names are shifted by one. Pad it to the whole matrix.
    has_names = any(row_names) and any(column_names)
    if (filled == upper).all() and (row_names[1:] == column_names[:-1] if has_names else empty_on_left):
        half = np.pad(np.nan_to_num(block), ((0, 1), (1, 0)))
    elif (filled == upper.T).all() and (row_names[:-1] == column_names[1:] if has_names else empty_on_right):
        half = np.pad(np.nan_to_num(block), ((1, 0), (0, 1)))
    elif (filled == upper).all() or (filled == upper.T).all():
        raise ValueError("the triangle may or may not include the diagonal; write 0 on the diagonal")
    else:
        return None
    return half + half.T


def _unit(rows: list[_Row], data: list[_Row], names: set[str]) -> Decimal:
    """Return the unit of the block's bare numbers, in MB/s. It is 1 unless the file's text names a unit.

    The workers' `names` are ignored unless they are clearly a rate. Raises `ValueError` if the file names several
    units, or has text that leaves the unit in doubt.
    """
    # Find all text that looks like a unit, with its line number.
    matches = [
        (row.line, match)
        for row in rows
        for text in (*row.cells, row.comment)
        if not _is_number(text)
        for match in _UNIT_LIKE.finditer(text)
        if text.lower() not in names or re.fullmatch(_RATE, match["unit"], re.IGNORECASE)  # GB may be a country.
    ]

    block_lines = {row.line for row in data}
    partly = (
        block_lines if block_lines - {line for line, _ in matches} else set()
    )  # A unit beside some rows may apply only to those.
    units: dict[Decimal, str] = {}
    doubts = []

    # Sort the matches into clear units of bandwidth and doubtful text.
    for line, match in matches:
        if match["amount"] and re.fullmatch(r"[kmgt]i?(b|bytes?)", match["unit"], re.IGNORECASE):
            continue  # It is a size, as in "iperf with 100 MB".
        try:
            unit = MEGABYTES_PER_SECOND.read(f"1 {match['unit']}")
        except ValueError:
            unit = None
        if unit and re.fullmatch(_RATE, match["unit"], re.IGNORECASE) and not match["amount"] and line not in partly:
            units.setdefault(unit, match["unit"])
        elif unit != 1 or match["amount"]:
            doubts.append((line, match[0], unit if line in partly and not match["amount"] else None))

    if len(units) > 1:
        raise ValueError(f"the file names several units, {' and '.join(sorted(units.values()))}; keep one")

    # Doubtful text matters only if some nonzero number has no unit of its own.
    has_bare_number = any(
        re.fullmatch(r".*[1-9].*(?<![a-z])", cell, re.I) for row in data for cell in filter(_is_number, row.cells)
    )
    for line, text, unit in doubts if has_bare_number else ():
        if not units or (unit and unit not in units):
            raise ValueError(
                f"line {line} has {text!r}, which leaves the unit of the numbers in doubt; name one unit for all of "
                "them, in a first line such as '# Mbit/s' or '# MB/s'"
            )
    return next(iter(units), Decimal(1))


def _values(data: Sequence[_Row], columns: Sequence[int], unit: Decimal) -> Matrix:
    """Parse the block's cells into a matrix in MB/s, with NaN for blank cells.

    A number without a unit is multiplied by `unit`. Whether a comma or a point marks decimals is inferred from all
    numbers. Raises `ValueError`, with the line and column, for a cell that is not a bandwidth.
    """
    # A separator marks decimals if it follows a leading 0, precedes other than three digits, or follows the other
    # separator.
    numbers = [cell for row in data for cell in row.cells if _is_number(cell)]
    decimal_comma = any(re.search(r"^0,\d|,(\d\d?|\d{4,})(?![\d.,])|\.\d{3},", cell) for cell in numbers)
    decimal_point = not decimal_comma and any(re.search(r"^0\.|\.(\d\d?|\d{4,})(?!\d)|,\d{3}\.", c) for c in numbers)

    values = np.full((len(data), len(columns)), np.nan)
    for i, row in enumerate(data):
        for j, (column, cell) in enumerate(zip(columns, row.at(columns), strict=True)):
            text = cell
            if cell.lower() in _BLANK or (i == j and not _is_number(cell)):
                continue

            # Remove the thousands separators, and make the decimal separator a point.
            if decimal_comma:
                text = re.sub(r"(?<=\d)\.(?=\d{3}(?!\d))(?<!^0\.)", "", cell).replace(",", ".")
            elif decimal_point:
                text = cell.replace(",", "")

            try:
                values[i, j] = MEGABYTES_PER_SECOND.read(text) * (1 if text[-1].isalpha() else unit)
                if not 0 <= values[i, j] < np.inf:
                    raise ValueError(text)
            except ValueError as error:
                allowed = error if isinstance(error, AmbiguousError) else "a bandwidth >= 0, where 0 means no link"
                raise ValueError(f"line {row.line}, column {column + 1} is {cell!r}, allowed: {allowed}") from None
    return values
