"""Tools that inspect, check, repair or destroy a directory. Read docs/guide/repair.md first."""
