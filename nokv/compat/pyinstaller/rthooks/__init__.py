"""Scripts that PyInstaller runs before a frozen program. `../rthooks.dat` lists them."""
