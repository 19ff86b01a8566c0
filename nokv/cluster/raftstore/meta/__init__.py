"""The records that a store keeps about itself, its regions and the other stores. Read `localmeta.py` first."""
