"""Benchmarks that run NoKV and its peers in one run and report ratios. docs/internals/benchmarks.md has their tables.

`engine`, `cluster` and `gateways` hold the benchmarks, and `harness` what they share. The two commands here compare
builds of NoKV across all three subjects: `compare` with the workloads in `suites`, and `costs` with `cost_programs`.
"""
