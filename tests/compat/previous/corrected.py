"""The wrong results of the previous release that have been corrected. Nothing else excuses a difference from it.

Empty both lists after a release. A new refusal or a higher cost never belongs here.
"""

CASES: dict[str, str] = {
    # A pattern of cases in test_programs.py. It applies only where the program knows that the earlier result was wrong.
}

TESTS: dict[str, str] = {
    # A test of the previous release that demands a wrong result.
    "unit/cli/test_files.py::test_a_table": "a list that ended early gave no notice on standard error",
    "unit/cli/test_files.py::test_a_value_file": "a list that ended early gave no notice on standard error",
}
