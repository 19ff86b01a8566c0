"""Runs the operator's real procedures on a simulated site. Read `story.py` first; `machines.py` has the ports."""
