"""The wrong results of the previous release that have been corrected. Nothing else excuses a difference from it.

Empty both lists after a release. A new refusal or a higher cost never belongs here.
"""

CASES: dict[str, str] = {
    # A pattern of cases in test_programs.py. It applies only where the program knows that the earlier result was wrong.
}

_WRONG_PACKAGE = "The hint installed the name nokv from an index, and another project's package has that name too."

TESTS: dict[str, str] = {
    # A test of the previous release that demands a wrong result.
    "unit/cli/test_main.py::test_missing_extra_prints_the_pip_line": _WRONG_PACKAGE,
    "unit/cli/test_main.py::test_without_its_extra_a_program_says_what_to_install": _WRONG_PACKAGE,
    "unit/transfer/test_tables.py::test_parquet_without_pyarrow_names_the_extra": _WRONG_PACKAGE,
    "unit/shell/test_corrections.py::test_a_wrong_shape_is_refused_at_the_prompt_and_warned_of_in_a_script": (
        "A single row of another shape made the prompt refuse a put."
    ),
    "unit/shell/test_corrections.py::test_other_prefixes_of_the_plain_family_are_no_model": (
        "A script warned of a put's shape, and the warning's hint changed how the key was read."
    ),
}
