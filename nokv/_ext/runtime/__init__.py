"""Support code for all compiled modules. The build generates the module `utility` here (see setup.py)."""
