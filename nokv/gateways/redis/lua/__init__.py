"""Lua scripting. Read `runtime.py` first; `sandbox.lua` defines what a script can reach."""
