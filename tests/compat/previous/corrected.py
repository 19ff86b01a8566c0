"""The wrong results of the previous release that have been corrected. Nothing else excuses a difference from it.

Empty both lists after a release. A new refusal or a higher cost never belongs here.
"""

CASES: dict[str, str] = {
    # A pattern of cases in test_programs.py. It applies only where the program knows that the earlier result was wrong.
    "memoized model *": "Models that differed in their unset fields or time zones got each other's results.",
    "memoized struct *zoned*": "Structs that differed in their time zones got each other's results.",
    "cached model *": "A cached model forgot which fields were set, and the names of its time zones.",
    "cached struct *zoned*": "A cached struct forgot the names of its time zones.",
    "exported cell *": "An export took a signed number for a formula, and changed it.",
}

_DECLARED = "A typed view refused records that lose no declared data."
TESTS: dict[str, str] = {
    # A test of the previous release that demands a wrong result.
    "unit/api/test_python_data.py::test_values_that_are_not_equal_to_their_own_copies_are_accepted": _DECLARED,
    "unit/api/test_round_trip.py::test_a_directory": _DECLARED,
    "unit/api/test_round_trip.py::test_a_directory_with_asyncio": _DECLARED,
    "unit/transfer/test_parquet_types.py::test_a_folder_is_one_table": "A text file in a folder stopped its import.",
}
