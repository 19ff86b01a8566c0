"""Tools that inspect, check, repair or destroy a directory. Read docs/guide/backup.md first."""
