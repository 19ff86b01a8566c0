"""The table format of a member's directory."""

from contextlib import closing

from nokv.env.files import OsFiles
from nokv.gateways.etcd.member.directory import Directory


def test_a_directory_writes_the_newest_table_format_unless_an_option_names_another(tmp_path):
    def newest_format(**options):
        with closing(Directory(str(tmp_path), 1, OsFiles(), None, options)) as directory:
            if not directory.has_log:
                directory.begin_log((1,))
            directory.db.compact()
            return max(table.version for level in directory.db._view.version.levels for table in level)

    assert [newest_format(), newest_format()] == [4, 4]
    assert [newest_format(table_format=2), newest_format()] == [2, 4]
    assert [newest_format(table_format=3), newest_format()] == [4, 4]
